services:
  app:
    image: app
    env_file: [first.env, { path: second.env }, { path: absent.env, required: false }, { path: raw.env, format: raw }]
    environment:
      OWN: own
      UNSET: "<${UNSET}>"
      FORMS: ${EMPTY:-a}${EMPTY-b}${UNSET-c}${SET:+d}${EMPTY+e}${UNSET:-${SET}} $$SET
      SET:
