{{/*
The files that start and probe the server. A change to them restarts the pods, so nothing here may
depend on the number of nodes.
*/}}

{{- define "pontoon-redis.files" -}}
{{- $master := include "pontoon-redis.master" . | fromJson -}}
{{- $port := int $master.containerPorts.redis -}}
{{- $tls := .Values.tls -}}
{{- $certificate := print "/etc/pontoon/tls/" ($tls.certFilename | default "tls.crt") -}}
{{- $key := print "/etc/pontoon/tls/" ($tls.certKeyFilename | default "tls.key") -}}
password.sh: |
  # Sets the variable `password` for the other scripts.
  {{- if not .Values.auth.enabled }}
  password=
  {{- else if .Values.auth.usePasswordFiles }}
  # As in Bitnami's chart, the newlines at the end of the file are not part of the password.
  password=$(cat /etc/pontoon/secrets/password)
  {{- else }}
  # The dot protects the newlines at the end, which a variable from the Secret would have too.
  password=$(cat /etc/pontoon/secrets/password && echo .)
  password=${password%.}
  {{- end }}
start.sh: |
  # Starts the server, alone or as a member of a group. The password goes to its standard input,
  # where `ps` does not show it.
  set -eu
  . /etc/pontoon/server/password.sh
  {{- if .Values.auth.enabled }}
  if [ -z "$password" ]; then
      echo "The password in the Secret is empty. Set one, or set auth.enabled to false." >&2
      exit 1
  fi
  {{- end }}
  # Every byte is escaped, so that no password can end the directive.
  escaped=$(printf %s "$password" | od -An -v -tx1 | tr -d '\n' | sed 's/ /\\x/g')

  # Kubernetes then restarts the container. A rollout cannot do that when the release grows: it
  # waits for the new pods, which wait for this one to join them.
  stop_when_mode_changes() {
      while sleep 2 && kill -0 $$ 2>/dev/null; do
          wanted=$(cat /etc/pontoon/members/mode) || continue
          [ "$wanted" != "$mode" ] || continue
          if [ "$wanted" = group ] && [ ! -s /etc/pontoon/secrets/group-secret ]; then
              echo "The server cannot join its group until this pod has the group's Secret."
              continue
          fi
          echo "Restarting the server, because its mode has changed from $mode to $wanted."
          kill -TERM $$
          return
      done
  }

  # Only the first pod may run alone. Another pod that sees an outdated ConfigMap would otherwise
  # serve clients with data of its own.
  mode=group
  case $(cat /etc/pontoon/secrets/pod-name) in
  *-witness-0) ;;
  *-0)
      mode=$(cat /etc/pontoon/members/mode)
      stop_when_mode_changes &
      ;;
  esac

  membership=
  [ "$mode" = alone ] || membership="include /etc/pontoon/server/group.conf"
  exec docker-entrypoint.sh redis-server - "$@" <<END
  requirepass "$escaped"
  {{- if regexMatch "(?i)(replica|slave)of" (print .Values.commonConfiguration $master.configuration $master.extraFlags) }}
  masterauth "$escaped"
  {{- end }}
  {{- if and (.Values.sentinel).enabled .Values.auth.enabled .Values.auth.sentinel }}
  pontoon-sentinel-pass "$escaped"
  {{- end }}
  $membership
  include /etc/pontoon/server/server.conf
  END
alive.sh: |
  # Fails only by its timeout, if the server accepts a connection and never replies. A member
  # refuses connections while it loads, and PING while it has no majority; a restart helps neither.
  unset REDISCLI_AUTH
  redis-cli -p {{ $port }} {{ if $tls.enabled }}--tls --insecure --cert {{ squote $certificate }} --key {{ squote $key }} {{ end }}info server >/dev/null 2>&1
  exit 0
ready.sh: |
  # Succeeds if the server serves clients. Only a client that has logged in sees LOADING. A refused
  # password is no failure: while a new one is rolled out, the primary still expects the old one,
  # and a failed probe would stop the rollout.
  . /etc/pontoon/server/password.sh
  unset REDISCLI_AUTH
  [ -z "$password" ] || export REDISCLI_AUTH="$password"
  reply=$(redis-cli -p {{ $port }} {{ if $tls.enabled }}--tls --insecure --cert {{ squote $certificate }} --key {{ squote $key }} {{ end }}ping 2>&1)
  echo "$reply"
  case $reply in
  *LOADING*) exit 1 ;;
  *PONG | *NOAUTH* | *NOPERM*) ;;
  *) exit 1 ;;
  esac
{{- if include "pontoon-redis.asksBeforeStop" . }}
stoppable.sh: |
  # Waits until the group has been able to spare this member for $1 seconds in a row. It leaves half
  # of the grace period to the server. A member that does not serve has no reason to wait.
  [ "$(wc -l </etc/pontoon/members/members)" -gt 1 ] || exit 0

  succeeds() (
      exec 3<>/dev/tcp/127.0.0.1/{{ include "pontoon-redis.statusPort" . }} &&
          printf 'GET %s HTTP/1.0\r\n\r\n' "$1" >&3 &&
          read -r -t 2 _ status _ <&3 && [ "$status" = 200 ]
  ) 2>/dev/null

  calm=0
  while [ $SECONDS -lt {{ div $master.terminationGracePeriodSeconds 2 }} ]; do
      if succeeds /stoppable || ! succeeds /readyz; then calm=$((calm + 1)); else calm=0; fi
      [ $calm -le "$1" ] || break
      sleep 1
  done
{{- end }}
group.conf: |
  pontoon-secret-file /etc/pontoon/secrets/group-secret
  pontoon-members-file /etc/pontoon/members/members
  include /etc/pontoon/members/recover.conf
  {{- if (.Values.witness).enabled }}
  include /etc/pontoon/members/witness.conf
  {{- end }}
  {{- if not $master.persistence.enabled }}
  pontoon-ephemeral yes
  {{- end }}
  {{- if and (include "pontoon-redis.asksBeforeStop" .) (not (.Values.metrics).enabled) }}
  pontoon-status-port {{ include "pontoon-redis.statusPort" . }}
  {{- end }}
  {{- if (.Values.backup).url }}
  pontoon-backup {{ include "pontoon-redis.render" (list . .Values.backup.url) | quote }}
  pontoon-backup-key-file /etc/pontoon/secrets/backup-key
  pontoon-backup-days {{ int .Values.backup.retentionDays }}
  {{- end }}
server.conf: |
  dir {{ quote $master.persistence.path }}
  protected-mode no
  {{- if $tls.enabled }}
  port 0
  tls-port {{ $port }}
  tls-cert-file {{ quote $certificate }}
  tls-key-file {{ quote $key }}
  {{- if or $tls.authClients $tls.certCAFilename }}
  tls-ca-cert-file {{ print "/etc/pontoon/tls/" ($tls.certCAFilename | default "ca.crt") | quote }}
  {{- end }}
  tls-auth-clients {{ ternary "yes" "no" $tls.authClients }}
  {{- else }}
  port {{ $port }}
  {{- end }}
  {{- if (.Values.metrics).enabled }}
  pontoon-status-port {{ include "pontoon-redis.statusPort" . }}
  {{- end }}
  {{- if (.Values.sentinel).enabled }}
  pontoon-sentinel-port {{ .Values.sentinel.containerPorts.sentinel }}
  pontoon-sentinel-name {{ include "pontoon-redis.render" (list . .Values.sentinel.masterSet) | quote }}
  {{- end }}
  {{- if .Values.existingConfigmap }}
  include /etc/pontoon/existing/redis.conf
  include /etc/pontoon/existing/{{ if (.Values.sentinel).enabled }}replica{{ else }}master{{ end }}.conf
  {{- else }}
  {{- range compact (list .Values.commonConfiguration $master.configuration) }}
  {{- include "pontoon-redis.render" (list $ .) | nindent 2 }}
  {{- end }}
  {{- end }}
  {{- range $master.disableCommands }}
  rename-command {{ . }} ""
  {{- end }}
{{- end }}
