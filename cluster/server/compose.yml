# Three members of one group. Clients on the same network connect to redis://redis:6379, which
# resolves to every running member.
#
#   openssl rand -hex 32 >secret && chmod 644 secret
#   docker compose up -d
#
# The server reads the secret as uid 999, so keep it private through the mode of its directory.
#
# The files compose.*.yml add backups, a witness, or members without volumes. PONTOON_FLAGS adds
# directives, such as `--pontoon-status-port 9121` or `--pontoon-sentinel-port 26379`.
x-member: &member
  image: "${PONTOON_SERVER_IMAGE:-pontoon-server:local}"
  command: >-
    --pontoon-members redis-1 redis-2 redis-3
    --pontoon-secret-file /run/secrets/pontoon ${PONTOON_FLAGS:-}
  secrets: [pontoon]
  networks:
    default:
      aliases: [redis]
  restart: unless-stopped
  healthcheck:
    test: ["CMD", "redis-cli", "-e", "ping"]
    interval: 2s
    start_period: 60s

services:
  redis-1:
    <<: *member
    volumes: ["data-1:/data"]
  redis-2:
    <<: *member
    volumes: ["data-2:/data"]
  redis-3:
    <<: *member
    volumes: ["data-3:/data"]

volumes:
  data-1:
  data-2:
  data-3:

secrets:
  pontoon:
    file: ./secret
