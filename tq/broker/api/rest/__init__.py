"""The REST API: HTTP/1.1 and WebSocket on uvicorn and FastAPI."""
