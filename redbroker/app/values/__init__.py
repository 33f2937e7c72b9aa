"""Turns keys and values into bytes and back: types, encodings and schemas."""
