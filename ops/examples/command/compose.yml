# A web server without Docker, at port 8080 of every agent. It needs Python on the agents, and works in `mesarch dev`.
# A team needs `mesarch team add TEAM --agent-network --publish` for it.
#
#   mesarch stack deploy ops/examples/command/compose.yml
#   curl http://127.0.0.1:8080
name: hello
services:
  web:
    command: exec python3 -m http.server $$PORT0
    ports: ["8080:8000"]
    configs: [{ source: page, target: index.html }]
    deploy:
      replicas: 2
      labels:
        traefik.http.routers.web.rule: Host(`hello.example.org`)
configs:
  page:
    content: hello, version ${VERSION:-1}
