name: merged
services:
  app:
    image: app:2
    command: serve --verbose
    user: !reset null
    cap_add: [KILL, CHOWN]
    dns: [192.0.2.2]
    environment: { CHANGED: "2", ADDED: "$COMPOSE_PROJECT_NAME", DROPPED: !reset null }
    labels: [changed=2]
    ports: [{ target: 80, published: "8080" }, "9090:90"]
    tmpfs: !override [/new]
    volumes: [{ type: bind, source: /srv/other, target: /logs, read_only: true }, "./uploads:/uploads"]
    secrets: [{ source: second, target: key }]
    depends_on: [db, cache]
    healthcheck: { test: [CMD, other] }
    logging: { options: { max-file: "2" } }
    ulimits: { nofile: 30 }
  db: { logging: { driver: none } }
  debug: !reset null
