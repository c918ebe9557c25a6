# A job that counts the orders of the stack `shop` every night.
#
#   mesarch stack deploy ops/examples/nightly/compose.yml
#   mesarch job run nightly/report
name: nightly
services:
  report:
    image: postgres:17
    command: [psql, --host=db, --username=postgres, --command, SELECT count(*) AS orders FROM orders]
    external_links: ["shop/db"]
    x-mesarch:
      schedule: "30 2 * * *"
      time_zone: Europe/Berlin
      secret_env: { PGPASSWORD: shop/db-password }
