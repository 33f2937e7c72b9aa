"""Every question and change of an operator."""
