# Gives the first service the Business plan: a primary, a standby and a witness, which votes but
# holds no data.
#   docker compose -f docker-compose.yml -f cluster/business.yml up -d
# The catalog sets its memory, CPU limit and backup retention. An existing service changes its plan
# without downtime.

services:
  first: { environment: { PLAN: business } }
