"""Inserting rows into PostgreSQL with `@app.batch`, against one task per row."""
