{{- /*
Refuses the values and upgrades that would lose a restriction, data or the majority. It creates no
object, and reports all problems at once. value-rules.yaml has the rules that need no condition.
*/ -}}
{{- $values := .Values -}}
{{- $master := include "pontoon-redis.master" . | fromJson -}}
{{- $component := include "pontoon-redis.component" . -}}
{{- $hasSentinel := ($values.sentinel).enabled -}}
{{- $hasWitness := ($values.witness).enabled -}}
{{- $replicas := include "pontoon-redis.replicas" . | int -}}
{{- $name := include "pontoon-redis.fullname" . -}}
{{- $isGroup := eq (include "pontoon-redis.mode" .) "group" -}}
{{- $problems := include "pontoon-redis.unsupportedValues" . | splitList "\n" | compact -}}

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
{{- if eq (toString $values.auth.usePasswordFileFromSecret) "false" -}}
{{- $problems = append $problems "auth.usePasswordFileFromSecret cannot be false. Put the password in a Secret, and set auth.existingSecret." -}}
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

{{- /* Values that need something in Bitnami's pods. The pod would fail after the old one is gone. */ -}}
{{- range $key, $value := pick $master "customStartupProbe" "customLivenessProbe" "customReadinessProbe" "lifecycleHooks" -}}
{{- with regexFind "/health/ping_|/opt/bitnami/|REDIS_(PASSWORD|PORT|TLS)" (toYaml $value) -}}
{{- $problems = append $problems (printf "master.%s uses %s, which only Bitnami's pods have. Remove the value, or use `sh /etc/pontoon/server/ready.sh` and the file /etc/pontoon/secrets/password." $key .) -}}
{{- end -}}
{{- end -}}
{{- $lists := dict -}}
{{- range $key, $value := pick $master "extraVolumes" "extraVolumeMounts" "initContainers" "sidecars" -}}
{{- $_ := include "pontoon-redis.render" (list $ ($value | default "[]")) | fromYamlArray | set $lists $key -}}
{{- end -}}
{{- $missing := list "config" "empty-dir" "health" "redis-certificates" "redis-password" "start-scripts" -}}
{{- range $lists.extraVolumes }}{{ $missing = without $missing .name }}{{ end -}}
{{- range concat (list (dict "name" "redis" "volumeMounts" $lists.extraVolumeMounts)) ($lists.initContainers | default list) ($lists.sidecars | default list) -}}
{{- $container := .name -}}
{{- range .volumeMounts -}}
{{- if has .name $missing -}}
{{- $problems = append $problems (printf "The container %q mounts the volume %q, which only Bitnami's pods have. Define it in master.extraVolumes." $container .name) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* The clients of the replicas' Service reach the same pods as all others. */ -}}
{{- if and $values.replica (include "pontoon-redis.hasReplicasService" .) -}}
{{- range $key, $value := pick $values.replica "args" "command" "configuration" "extraFlags" "initContainers" "preExecCmds" "sidecars" -}}
{{- if and $value (ne (toJson $value) (toJson (get $master $key))) -}}
{{- $problems = append $problems (printf "replica.%s differs from master.%s, but all pods are alike. Keep what you need under `master`, and remove replica.%s." $key $key $key) -}}
{{- end -}}
{{- end -}}
{{- range $values.replica.disableCommands -}}
{{- if not (has . ($master.disableCommands | default list)) -}}
{{- $problems = append $problems (printf "replica.disableCommands has %s, but all pods are alike. Add the command to master.disableCommands, or remove it." .) -}}
{{- end -}}
{{- end -}}
{{- if ne (($values.replica.service).type | default "ClusterIP") "ClusterIP" -}}
{{- $problems = append $problems "replica.service.type must be ClusterIP, because that Service accepts writes here. To expose the server, set master.service.type." -}}
{{- end -}}
{{- end -}}

{{- /* Topologies that this chart does not have. */ -}}
{{- if and $isGroup (eq (include "pontoon-redis.dnsPolicy" .) "Default") -}}
{{- $problems = append $problems "The members of a group find each other through the cluster's DNS. Set master.dnsPolicy to ClusterFirstWithHostNet." -}}
{{- end -}}
{{- if ne ($master.kind | default "StatefulSet") "StatefulSet" -}}
{{- $problems = append $problems "master.kind must be StatefulSet. To keep a Deployment's data, annotate its volume claim with helm.sh/resource-policy=keep, and set master.persistence.existingClaim." -}}
{{- end -}}
{{- if and (hasKey $master "count") (ne (toString $master.count) "1") -}}
{{- $problems = append $problems "master.count must be 1. Set replicaCount to 3 for three nodes." -}}
{{- end -}}
{{- if not (has $replicas (list 1 3)) -}}
{{- $problems = append $problems "replica.replicaCount must be 1 or 3. For two nodes with data, set it to 3, and set witness.enabled." -}}
{{- end -}}
{{- if and (gt $replicas 1) $master.persistence.enabled $master.persistence.existingClaim -}}
{{- $problems = append $problems "Each of three nodes needs its own volume. Remove master.persistence.existingClaim, or set replicaCount to 1." -}}
{{- end -}}
{{- if and $hasWitness (or (ne $replicas 3) (not $master.persistence.enabled)) -}}
{{- $problems = append $problems "witness.enabled needs replicaCount=3, which includes the witness, and master.persistence.enabled." -}}
{{- end -}}
{{- if gt (include "pontoon-redis.members" . | int) $replicas -}}
{{- $problems = append $problems "group.members cannot exceed replicaCount." -}}
{{- end -}}

{{- /* Backups and metrics that would seem to work. */ -}}
{{- $backupUrl := include "pontoon-redis.render" (list . ($values.backup).url) -}}
{{- if and $backupUrl (not $values.backup.keySecret) -}}
{{- $problems = append $problems "backup.url needs backup.keySecret. The chart generates no key, because it would be lost with the cluster. Put the output of `openssl rand -hex 32` into a Secret's key backup-key, and keep a copy elsewhere." -}}
{{- end -}}
{{- $isReachable := regexMatch "^(s3|az|gs)://." $backupUrl -}}
{{- range $lists.extraVolumeMounts -}}
{{- $isReachable = or $isReachable (hasPrefix (print (trimSuffix "/" .mountPath) "/") (print $backupUrl "/")) -}}
{{- end -}}
{{- if and $backupUrl (not $isReachable) -}}
{{- $problems = append $problems (printf "backup.url %q must start with s3://, az:// or gs://, or be a directory in master.extraVolumeMounts that all pods share." $backupUrl) -}}
{{- end -}}
{{- if or ($values.metrics).enabled (and $isGroup (include "pontoon-redis.asksBeforeStop" .)) -}}
{{- range $sidecar := $lists.sidecars -}}
{{- range .ports -}}
{{- if eq (toString .containerPort) (include "pontoon-redis.statusPort" $) -}}
{{- $problems = append $problems (printf "The container %q uses the port %v, which is the server's status port. Change metrics.containerPorts.http." $sidecar.name .containerPort) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and ($values.metrics).enabled $values.metrics.serviceMonitor.enabled (not $values.metrics.service.enabled) -}}
{{- $problems = append $problems "metrics.serviceMonitor needs metrics.service.enabled. Without the Service, use metrics.podMonitor." -}}
{{- end -}}
{{- if and ($values.metrics).enabled $values.metrics.prometheusRule.enabled (not $lists.sidecars) -}}
{{- range include "pontoon-redis.render" (list . ($values.metrics.prometheusRule.rules | default "[]")) | fromYamlArray -}}
{{- with regexFind "\\bredis_[a-z_]+" (toString .expr) -}}
{{- $problems = append $problems (printf "metrics.prometheusRule.rules uses %s, a metric of redis_exporter, so that rule would never fire. Remove it, because the chart adds Pontoon's rules, or use a name from docs/reference/metrics.md." .) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* With a connection to the cluster, even an empty list has fields. */ -}}
{{- $generated := list -}}
{{- if and $values.auth.enabled (not $values.auth.existingSecret) (not (include "pontoon-redis.givenPassword" .)) -}}
{{- $generated = append $generated "the password. Set auth.existingSecret or auth.password" -}}
{{- end -}}
{{- if and $isGroup (not $values.group.existingSecret) -}}
{{- $generated = append $generated (printf "the group's secret. Create the Secret %s-group with 32 or more random characters in the key group-secret, and name it in group.existingSecret" $name) -}}
{{- end -}}
{{- if and $generated (not (lookup "v1" "Secret" .Release.Namespace "")) -}}
{{- range $generated -}}
{{- $problems = append $problems (printf "This rendering cannot read the cluster, as under Argo CD or `helm template`, so each one would change %s. For a preview, use --dry-run=server." .) -}}
{{- end -}}
{{- end -}}

{{- /* Upgrades. Helm can check them only when it has a connection to the cluster. */ -}}
{{- $set := include "pontoon-redis.installed" (list . "apps/v1" "StatefulSet" (print "-" $component)) | fromJson -}}
{{- $list := include "pontoon-redis.installed" (list . "v1" "ConfigMap" "-members") | fromJson -}}
{{- $namespace := include "pontoon-redis.namespace" . -}}
{{- $claim := include "pontoon-redis.render" (list . $master.persistence.existingClaim) -}}
{{- if and (not $hasSentinel) (gt $replicas 1) (ne (dig "spec" "podManagementPolicy" "Parallel" $set) "Parallel") -}}
{{- $first := empty $list | ternary "Upgrade with replicaCount=1 first. Then run" "Run" -}}
{{- $problems = append $problems (printf "The StatefulSet from Bitnami's chart starts its pods one at a time, which three nodes cannot do. %s `kubectl delete statefulset %s --namespace %s --cascade=orphan`, which keeps the pod and its volume, and repeat this upgrade." $first $set.metadata.name $set.metadata.namespace) -}}
{{- end -}}
{{- if and (gt $replicas 1) (eq (dig "data" "mode" "" $list) "alone") -}}
{{- /* The rollout waits for the new pods, so the first pod must join them with its old volumes. */ -}}
{{- $pod := include "pontoon-redis.installed" (list . "v1" "Pod" (printf "-%s-0" $component)) | fromJson -}}
{{- if and $pod (not (contains (printf "\"name\":%q" (include "pontoon-redis.groupSecretName" .)) (toJson $pod.spec.volumes))) -}}
{{- $problems = append $problems "The first pod does not mount the group's Secret yet. Change group.existingSecret in an upgrade of its own, before you raise replicaCount." -}}
{{- end -}}
{{- if and $pod $backupUrl -}}
{{- $problems = append $problems "The first pod does not mount the backups' key yet. Set backup.url in an upgrade of its own, before you raise replicaCount." -}}
{{- end -}}
{{- end -}}
{{- if and $list (dig "spec" "volumeClaimTemplates" list $set) (not $master.persistence.enabled) -}}
{{- /* Kubernetes would refuse the StatefulSet only after the members' files had been changed. */ -}}
{{- $problems = append $problems "master.persistence.enabled cannot be turned off, because the pods have volume claims. Install another release." -}}
{{- end -}}
{{- $hadWitness := dig "data" "witness.conf" "" $list -}}
{{- $hadThree := dig "data" "members" "" $list | trim | contains "\n" -}}
{{- if and $hadThree (eq (include "pontoon-redis.members" .) "3") (ne (empty $hadWitness) (not $hasWitness)) -}}
{{- $problems = append $problems "Changing witness.enabled would replace one member and restart the others at once. Upgrade with group.members=1 first, and wait until only the first pod is ready." -}}
{{- end -}}
{{- if and $hadWitness (not $hasWitness) (ne (include "pontoon-redis.members" .) "3") -}}
{{- $problems = append $problems "The witness must run until it has left the group. Keep witness.enabled in the upgrade that sets group.members=1." -}}
{{- end -}}
{{- if and $list (eq $replicas 1) (gt (dig "status" "readyReplicas" 0 $set | int) 1) -}}
{{- $problems = append $problems "Removing two of three members at once would leave no majority. Upgrade with replicaCount=3 and group.members=1 first, and wait until only the first pod is ready." -}}
{{- end -}}

{{- /* With Sentinel, or as a Deployment, Bitnami's chart keeps the data in other claims. */ -}}
{{- if and (not $set) (not $hasSentinel) -}}
{{- $claims := dict -}}
{{- range list "master" "master-0" "node-0" -}}
{{- $_ := lookup "v1" "PersistentVolumeClaim" $namespace (printf "redis-data-%s-%s" $name .) | set $claims . -}}
{{- end -}}
{{- $deployed := get $claims "master" -}}
{{- $nodes := include "pontoon-redis.installed" (list . "apps/v1" "StatefulSet" "-node") | fromJson -}}
{{- if and $nodes $list -}}
{{- $problems = append $problems "Turning sentinel.enabled off would rename the pods, which would start on new, empty volume claims. Keep it: clients need no Sentinel to use its Service." -}}
{{- else if $nodes -}}
{{- $problems = append $problems (printf "The release runs Sentinel, whose pods use other volume claims. Stop the clients, and note which pod is the master. Run `kubectl delete statefulset %s-node --namespace %s --cascade=orphan`, and delete its pods. Then set master.persistence.existingClaim to the master's claim, such as redis-data-%s-node-0, and repeat this upgrade." $name $namespace $name) -}}
{{- else if and (get $claims "node-0") (not $claim) (not (get $claims "master-0")) -}}
{{- $problems = append $problems (printf "The server would start empty, although Sentinel's pods have left data. Set master.persistence.existingClaim to the claim of their last master, such as redis-data-%s-node-0. To start empty, delete those claims." $name) -}}
{{- else if $deployed -}}
{{- $isKept := eq (dig "metadata" "annotations" "helm.sh/resource-policy" "" $deployed) "keep" -}}
{{- $isOwned := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $deployed) .Release.Name -}}
{{- if and $isOwned (or (not $isKept) (not (or $claim (get $claims "master-0")))) -}}
{{- $problems = append $problems (printf "The data of Bitnami's Deployment is in the claim %s. Annotate it with helm.sh/resource-policy=keep, so that Helm does not delete it, and name it in master.persistence.existingClaim. To start empty, delete it." $deployed.metadata.name) -}}
{{- end -}}
{{- end -}}
{{- if and $claim (include "pontoon-redis.installed" (list . "apps/v1" "Deployment" "-master") | fromJson) -}}
{{- $problems = append $problems (printf "Two servers would write to the claim %s. Run `kubectl delete deployment %s-master --namespace %s --cascade=foreground`, and repeat this upgrade." $claim $name $namespace) -}}
{{- end -}}
{{- end -}}

{{- /* Every pod of Bitnami's Sentinel mode has data, and a group starts from only one copy. */ -}}
{{- if and $hasSentinel $set (not $list) -}}
{{- $problems = append $problems (printf "The release runs Bitnami's Sentinel, whose pods cannot join a group one at a time. Stop the clients, and note which pod is the master. Run `kubectl delete statefulset %s-node --namespace %s --cascade=orphan`, and delete its pods and the replicas' volume claims. Then repeat this upgrade." $name $namespace) -}}
{{- else if and $hasSentinel (not $set) -}}
{{- $servers := include "pontoon-redis.servers" . | int -}}
{{- $foreign := list -}}
{{- $pods := list -}}
{{- $hasClaim := not (empty $claim) -}}
{{- range until 10 -}}
{{- with lookup "v1" "Pod" $namespace (printf "%s-node-%d" $name .) -}}
{{- if not (contains "pontoon-members" (toJson .spec)) }}{{ $pods = append $pods .metadata.name }}{{ end -}}
{{- end -}}
{{- $found := lookup "v1" "PersistentVolumeClaim" $namespace (printf "redis-data-%s-node-%d" $name .) -}}
{{- $hasClaim = or $hasClaim (and $found (lt . $servers) $master.persistence.enabled) -}}
{{- if and $found (not (dig "metadata" "labels" "pontoon.dev/member" "" $found)) -}}
{{- $foreign = append $foreign $found.metadata.name -}}
{{- end -}}
{{- end -}}
{{- if and (gt (len $foreign) 1) (not $claim) -}}
{{- $problems = append $problems (printf "The claims %s all have data of Sentinel's pods, and a replica's may be outdated. Keep only the claim of the last master." (join ", " $foreign)) -}}
{{- else if and $foreign (not $hasClaim) -}}
{{- $problems = append $problems (printf "The servers would start empty, because none of them would mount the claim %s. Keep persistence, and the master among the first %d pods, or name the claim in replica.persistence.existingClaim of one node. To start empty, delete it." (first $foreign) $servers) -}}
{{- end -}}
{{- if $pods -}}
{{- $problems = append $problems (printf "The pods %s of Bitnami's Sentinel still exist. Delete them, and repeat this upgrade." (join ", " $pods)) -}}
{{- end -}}

{{- $hasMaster := false -}}
{{- range list "StatefulSet" "Deployment" -}}
{{- $hasMaster = or $hasMaster (include "pontoon-redis.installed" (list $ "apps/v1" . "-master") | fromJson) -}}
{{- end -}}
{{- range list "master" "master-0" -}}
{{- $hasMaster = or $hasMaster (and (not $hasClaim) (lookup "v1" "PersistentVolumeClaim" $namespace (printf "redis-data-%s-%s" $name .))) -}}
{{- end -}}
{{- if $hasMaster -}}
{{- $problems = append $problems (printf "Turning sentinel.enabled on would rename the pods, which would start without the data of %s-master. Leave it off, or install another release. To start empty, delete the old pods' controller and volume claims." $name) -}}
{{- end -}}
{{- end -}}

{{- if and $problems $hasSentinel -}}
{{- $problems = append $problems "With sentinel.enabled, a value under `replica` overrides that under `master`, so check both." -}}
{{- end -}}
{{- with $problems -}}
{{- fail (print "\n\nThe chart pontoon-redis cannot be installed with these values:\n- " (join "\n- " .)) -}}
{{- end -}}
