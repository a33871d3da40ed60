# Gives the first service the Hobbyist plan: one small node.
#   docker compose -f docker-compose.yml -f cluster/hobbyist.yml up -d
# The catalog sets its memory, CPU limit and backup retention. An existing service changes its plan
# without downtime.

services:
  first: { environment: { PLAN: hobbyist } }
