# Gives the first service the Startup plan: one node, with a day of backups.
#   docker compose -f docker-compose.yml -f cluster/startup.yml up -d
# The catalog sets its memory, CPU limit and backup retention. An existing service changes its plan
# without downtime.

services:
  first: { environment: { PLAN: startup } }
