# For the screenshots. The commands stand in for real services, so that no image is needed.
name: shop
services:
  web:
    command: while date; do sleep 60; done
    deploy: { replicas: 24, resources: { reservations: { cpus: "4", memory: 8G } } }
  checkout:
    command: while date; do sleep 60; done
    deploy: { replicas: 8, resources: { reservations: { cpus: "3", memory: 12G } } }
  report:
    command: echo 42 orders
    x-mesarch: { schedule: "30 2 * * *", time_zone: Europe/Berlin }
