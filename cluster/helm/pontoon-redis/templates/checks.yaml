{{- /*
Refuses the values and upgrades that would lose a restriction, data or the majority. It creates no
object, and reports all problems at once.
*/ -}}
{{- $values := .Values -}}
{{- $master := $values.master -}}
{{- $replicas := include "pontoon-redis.replicas" . | int -}}
{{- $problems := list -}}

{{- if regexMatch "(^|/)bitnami[a-z]*/" (include "pontoon-redis.image" .) -}}
{{- $problems = append $problems (printf "image.repository %q names Bitnami's image, which contains Redis and cannot run this chart. Set it to the repository of Pontoon's server image, and remove Bitnami's image.registry, image.tag and image.digest." $values.image.repository) -}}
{{- else if regexMatch "-debian-[0-9]+" (toString $values.image.tag) -}}
{{- $problems = append $problems (printf "image.tag %q is a tag of Bitnami's image. Set it to a version of Pontoon, or to \"\" for the chart's version." $values.image.tag) -}}
{{- end -}}
{{- if regexMatch "[:@][^/]*$" $values.image.repository -}}
{{- $problems = append $problems (printf "image.repository %q has a tag or a digest. Put the tag in image.tag and the digest in image.digest." $values.image.repository) -}}
{{- end -}}

{{- /* Values that restrict access, or that could. */ -}}
{{- if and $values.tls.enabled (not (or $values.tls.existingSecret $values.tls.certificatesSecret)) -}}
{{- $problems = append $problems "tls.enabled needs tls.existingSecret, because this chart does not generate certificates." -}}
{{- end -}}
{{- if ($values.auth.acl).enabled -}}
{{- $problems = append $problems "auth.acl is not supported. Define the users with `user` directives in commonConfiguration." -}}
{{- end -}}
{{- if eq (toString $values.auth.usePasswordFileFromSecret) "false" -}}
{{- $problems = append $problems "auth.usePasswordFileFromSecret cannot be false. Put the password in a Secret, and set auth.existingSecret." -}}
{{- end -}}
{{- range $old, $new := dict "usePassword" "auth.enabled" "password" "auth.password" "existingSecret" "auth.existingSecret" "configmap" "commonConfiguration" -}}
{{- if get $values $old -}}
{{- $problems = append $problems (printf "%s is a value of old versions of Bitnami's chart. Use %s." $old $new) -}}
{{- end -}}
{{- end -}}
{{- range list "command" "args" "preExecCmds" "configmap" -}}
{{- if get $master . -}}
{{- $problems = append $problems (printf "master.%s is not supported. Put the server's settings in master.configuration." .) -}}
{{- end -}}
{{- end -}}
{{- if regexMatch "(?i)--requirepass|[$]" (join " " $master.extraFlags) -}}
{{- $problems = append $problems "master.extraFlags cannot contain --requirepass or a variable, because the flags are visible and no shell expands them. Use auth.password or master.configuration." -}}
{{- end -}}
{{- if regexMatch "name: \"?REDIS_" (include "pontoon-redis.render" (list . $master.extraEnvVars)) -}}
{{- $problems = append $problems "master.extraEnvVars has a REDIS_ variable, which only Bitnami's image reads. Use auth.password or master.configuration." -}}
{{- end -}}
{{- if and $values.existingConfigmap $master.configuration -}}
{{- $problems = append $problems "existingConfigmap replaces master.configuration. Move those directives to the ConfigMap." -}}
{{- end -}}
{{- if ($values.diagnosticMode).enabled -}}
{{- $problems = append $problems "diagnosticMode is not supported. Use `kubectl debug`." -}}
{{- end -}}

{{- /* Topologies that this chart does not have. */ -}}
{{- if ($values.sentinel).enabled -}}
{{- $problems = append $problems "sentinel.enabled is not supported. Three nodes fail over without Sentinel: set replicaCount to 3, and connect clients to the Service that ends in -master." -}}
{{- end -}}
{{- if ne ($master.kind | default "StatefulSet") "StatefulSet" -}}
{{- $problems = append $problems "master.kind must be StatefulSet. To keep a Deployment's data, annotate its volume claim with helm.sh/resource-policy=keep, and set master.persistence.existingClaim." -}}
{{- end -}}
{{- if and (hasKey $master "count") (ne (toString $master.count) "1") -}}
{{- $problems = append $problems "master.count must be 1. Set replicaCount to 3 for three nodes." -}}
{{- end -}}
{{- if and (gt $replicas 1) (or (not $master.persistence.enabled) $master.persistence.existingClaim) -}}
{{- $problems = append $problems "Each of three nodes needs its own volume. Enable master.persistence without existingClaim, or set replicaCount to 1." -}}
{{- end -}}
{{- if gt (include "pontoon-redis.members" . | int) $replicas -}}
{{- $problems = append $problems "group.members cannot exceed replicaCount." -}}
{{- end -}}

{{- /* Upgrades. Helm can check them only when it has a connection to the cluster. */ -}}
{{- $set := include "pontoon-redis.installed" (list . "apps/v1" "StatefulSet" "-master") | fromJson -}}
{{- $list := include "pontoon-redis.installed" (list . "v1" "ConfigMap" "-members") | fromJson -}}
{{- if and (gt $replicas 1) (ne (dig "spec" "podManagementPolicy" "Parallel" $set) "Parallel") -}}
{{- $first := empty $list | ternary "Upgrade with replicaCount=1 first. Then run" "Run" -}}
{{- $problems = append $problems (printf "The StatefulSet from Bitnami's chart starts its pods one at a time, which three nodes cannot do. %s `kubectl delete statefulset %s --namespace %s --cascade=orphan`, which keeps the pod and its volume, and repeat this upgrade." $first $set.metadata.name $set.metadata.namespace) -}}
{{- end -}}
{{- if and $list (eq $replicas 1) (gt (dig "status" "readyReplicas" 0 $set | int) 1) -}}
{{- $problems = append $problems "Removing two of three members at once would leave no majority. Upgrade with replicaCount=3 and group.members=1 first, and wait until only the first pod is ready." -}}
{{- end -}}

{{- with $problems -}}
{{- fail (print "\n\nThe chart pontoon-redis cannot be installed with these values:\n- " (join "\n- " .)) -}}
{{- end -}}
