"""One module for each page, with what only these pages use."""
