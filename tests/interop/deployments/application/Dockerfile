FROM localhost/tq:local
COPY shop /app/shop
ENV PYTHONPATH=/app TQ_APP=shop.tasks:app
