services:
  app:
    image: app:1
    command: [serve, --port, "80"]
    user: app
    working_dir: /app
    cap_add: [KILL]
    dns: 192.0.2.1
    environment: { KEPT: "1", CHANGED: "1", DROPPED: "1" }
    labels: { kept: "1", changed: "1" }
    ports: ["8080:80", "8443:443"]
    tmpfs: [/old]
    volumes: ["files:/files", "/srv/logs:/logs"]
    secrets: [{ source: first, target: key }]
    depends_on: { db: { condition: service_healthy } }
    healthcheck: { test: [CMD, probe], retries: 5 }
    logging: { driver: local, options: { max-size: 1m } }
    ulimits: { nofile: { soft: 10, hard: 20 } }
  db: { image: db, logging: { driver: local, options: { max-size: 1m } } }
  cache: { image: cache }
  debug: { image: debug }
volumes: { files: }
secrets: { first: { external: true }, second: { external: true } }
