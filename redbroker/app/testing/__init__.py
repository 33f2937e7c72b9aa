"""`app.test()`: an app without a server."""
