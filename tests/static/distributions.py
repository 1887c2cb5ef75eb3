"""The distributions behind tq's imports, and the extras that install them."""

DISTRIBUTIONS = {
    "aio_pika": "aio-pika",
    "aiormq": "aio-pika",
    "amqp": "celery",
    "asgiref": "django",
    "billiard": "celery",
    "click": "celery",
    "dotenv": "python-dotenv",
    "fastapi_offline": "fastapi-offline",
    "google": "protobuf",
    "grpc": "grpcio",
    "grpc_health": "grpcio-health-checking",
    "grpc_reflection": "grpcio-reflection",
    "hiredis": "redis",
    "kombu": "celery",
    "opentelemetry": "opentelemetry-api",
    "pamqp": "aio-pika",
    "prometheus_client": "prometheus-client",
    "pydantic_ai": "pydantic-ai-slim",
    "pydantic_core": "pydantic",
    "starlette": "fastapi",
    "yaml": "pyyaml",
}
"""library -> the distribution it comes in, where the two differ"""
EXTRAS = (
    *("celery", "django", "encryption", "otel", "rustq", "sqlalchemy", "stackduck", "testing"),
    *("offload", "pydantic-ai"),
)
"""Optional dependencies that tq itself imports, when they are there."""
