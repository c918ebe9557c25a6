services: { mail: { environment: { PORT: "587" } } }
