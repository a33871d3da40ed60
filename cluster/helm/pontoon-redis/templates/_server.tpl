{{/*
The files that start and probe the server. A change to them restarts the pods, so nothing here may
depend on the number of nodes.
*/}}

{{- define "pontoon-redis.files" -}}
{{- $master := .Values.master -}}
{{- $port := int $master.containerPorts.redis -}}
{{- $tls := .Values.tls -}}
{{- $certificate := print "/etc/pontoon/tls/" ($tls.certFilename | default "tls.crt") -}}
{{- $key := print "/etc/pontoon/tls/" ($tls.certKeyFilename | default "tls.key") -}}
start.sh: |
  # Starts the server. The password goes to its standard input, where `ps` does not show it.
  set -eu
  password=
  {{- if .Values.auth.enabled }}
  # Every byte is escaped, so that no password can end the directive.
  password=$(od -An -v -tx1 /etc/pontoon/secrets/password | tr -d '\n' | sed 's/ /\\x/g')
  if [ -z "$password" ]; then
      echo "The password in the Secret is empty. Set one, or set auth.enabled to false." >&2
      exit 1
  fi
  {{- end }}
  exec docker-entrypoint.sh redis-server - "$@" <<END
  requirepass "$password"
  include /etc/pontoon/server/server.conf
  END
ready.sh: |
  # Succeeds if the server serves clients. It does not log in: while a new password is rolled out,
  # the primary still expects the old one, and a failed probe would stop the rollout.
  unset REDISCLI_AUTH
  reply=$(redis-cli -p {{ $port }} {{ if $tls.enabled }}--tls --insecure --cert {{ squote $certificate }} --key {{ squote $key }} {{ end }}ping 2>&1)
  echo "$reply"
  case $reply in
  PONG | NOAUTH* | NOPERM*) ;;
  *) exit 1 ;;
  esac
server.conf: |
  dir {{ quote $master.persistence.path }}
  protected-mode no
  {{- if $tls.enabled }}
  port 0
  tls-port {{ $port }}
  tls-cert-file {{ quote $certificate }}
  tls-key-file {{ quote $key }}
  tls-ca-cert-file {{ print "/etc/pontoon/tls/" ($tls.certCAFilename | default "ca.crt") | quote }}
  tls-auth-clients {{ ternary "yes" "no" $tls.authClients }}
  {{- else }}
  port {{ $port }}
  {{- end }}
  pontoon-secret-file /etc/pontoon/secrets/group-secret
  pontoon-members-file /etc/pontoon/members/members
  include /etc/pontoon/members/recover.conf
  {{- if .Values.existingConfigmap }}
  include /etc/pontoon/existing/redis.conf
  include /etc/pontoon/existing/master.conf
  {{- else }}
  {{- range compact (list .Values.commonConfiguration $master.configuration) }}
  {{- include "pontoon-redis.render" (list $ .) | nindent 2 }}
  {{- end }}
  {{- end }}
  {{- range $master.disableCommands }}
  rename-command {{ . }} ""
  {{- end }}
{{- end }}
