services:
  program: { image: "app:$VERSION", env_file: base.env, cap_add: [KILL], volumes: ["./base.env:/base.env:ro"] }
  server: { extends: program, environment: [ROLE=none, LEVEL=info] }
