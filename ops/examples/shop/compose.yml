# A web service and its database. `web` reaches PostgreSQL as db:5432, on whichever agent it runs.
#
#   docker build --tag registry.example.org/shop:1 ops/examples/shop/web && docker push registry.example.org/shop:1
#   openssl rand -hex 16 | mesarch secret set shop/db-password -
#   IMAGE=registry.example.org/shop:1 mesarch stack deploy ops/examples/shop/compose.yml
#   curl --data 'a book' http://ANY-AGENT:8000
name: shop
services:
  web:
    image: ${IMAGE}
    ports: ["8000:3000"]
    environment: { PGHOST: db, PGUSER: postgres }
    depends_on: { db: { condition: service_healthy } }
    deploy:
      replicas: 2
      labels:
        traefik.http.routers.web.rule: Host(`shop.example.org`)
        traefik.http.routers.web.tls: "true"
    x-mesarch:
      # For HAProxy and Prometheus. Traefik needs only its labels.
      discovery: true
      secret_env: { PGPASSWORD: shop/db-password }
  db:
    image: postgres:17
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: { test: pg_isready --host 127.0.0.1 --username postgres, start_period: 5m }
    x-mesarch:
      secret_env: { POSTGRES_PASSWORD: shop/db-password }
volumes:
  data:
