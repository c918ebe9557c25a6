services: { mail: { image: mail, environment: { RELAY: $RELAY, PORT: "25" } } }
