services: { app: { environment: ["STAGE=${STAGE:-none}"] }, tools: { profiles: [all] } }
