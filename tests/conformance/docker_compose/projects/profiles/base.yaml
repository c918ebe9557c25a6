services:
  app: { image: app, depends_on: { search: { condition: service_started, required: false } } }
  search: { image: search, profiles: [search, all] }
  tools: { image: tools, profiles: [tools] }
