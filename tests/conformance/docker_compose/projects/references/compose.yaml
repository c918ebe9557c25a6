include:
  - store/store.yaml
  - { path: [mail/mail.yaml, mail/local.yaml], env_file: mail/mail.env }
services:
  web:
    extends: { file: common/base.yaml, service: server }
    environment: { ROLE: web }
    cap_add: !override [CHOWN]
  worker: { extends: web, command: work, environment: [ROLE=worker] }
