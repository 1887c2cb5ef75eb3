"""The API for task authors: App, task options, handles and the task context."""
