"""Runs `@app.batch` handlers. DESIGN.md describes how items are collected and how batches share slots."""
