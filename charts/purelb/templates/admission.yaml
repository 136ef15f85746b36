{{- include "purelb.defaults" . -}}
{{- if .Values.admissionPolicies.enabled -}}
{{- $all := dict "root" . "component" "" -}}
{{- /*
Policies of the API server (ValidatingAdmissionPolicy, KEP-3488) that limit what each account can write. The allocator and the agents
ignore forged annotations and LBNodes without them, too. But RBAC cannot limit "create" to a name or an update to some fields: only the
policies keep an allocator that was taken over from creating any Secret or changing any Service.

A policy sees an object after the mutating webhooks, so it can't tell their labels and annotations from the allocator's. It accepts them,
except for these keys, which publish or copy an object, lift a restriction, or hand the object to another program.
*/ -}}
{{- $granting := list "external-dns[.]" "tailscale[.]com/" "(service[.]cilium[.]io/|io[.]cilium/)(global|shared)" -}}
{{- $granting = concat $granting (list "service[.]kubernetes[.]io/(service-proxy-name|headless)" "service[.]beta[.]kubernetes[.]io/load-balancer-source") -}}
{{- $granting = concat $granting (list "kubernetes[.]io/service-account" "replicator[.]" "reflector[.]" "meta[.]helm[.]sh/") -}}
{{- $granting = append $granting "argocd[.]argoproj[.]io/(secret-type|tracking-id)" | join "|" | printf "'^(%s)'" -}}
# Authors of Services cannot change the annotations in which the allocator reports what it did. Users who can write services/status can.
# Removing such an annotation is allowed, as `kubectl replace` does: the allocator writes it again. A new Service may have them, because
# every backup does. The allocator corrects them in its first write. purelb.io/last-addresses is only a preference, so authors may change it.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-authors
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [services]
  matchConditions:
    - name: is-author
      expression: >-
        request.userInfo.username != 'system:serviceaccount:{{ .Release.Namespace }}:allocator' &&
        !authorizer.group('').resource('services').subresource('status').namespace(request.namespace).check('patch').allowed()
  variables:
    - name: before
      expression: "has(oldObject.metadata.annotations) ? oldObject.metadata.annotations : {}"
    - name: after
      expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
    - name: written
      expression: >-
        ['purelb.io/allocated-by', 'purelb.io/allocated-from', 'purelb.io/pool-type', 'purelb.io/skip-ipv6-dad', 'purelb.io/announcing-IPv4',
        'purelb.io/announcing-IPv6', 'purelb.io/address-conflict'].filter(key, key in variables.after &&
        !(key in variables.before && variables.before[key] == variables.after[key]))
  validations:
    - expression: size(variables.written) == 0
      reason: Forbidden
      messageExpression: >-
        variables.written.join(', ') + ': PureLB writes this annotation to say what it did; take it out of the manifest'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-authors
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  policyName: purelb-authors
  validationActions: [{{ .Values.admissionPolicies.authors }}]
---
# The allocator can change these parts of a Service: the status's load balancer and conditions, purelb.io annotations, and external IPAM
# finalizers. Its role allows no spec change. A webhook may add labels, and add or change annotations.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-allocator
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [services, services/status]
  matchConditions:
    - name: is-allocator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:allocator'
  variables:
    - name: before
      expression: "has(oldObject.metadata.annotations) ? oldObject.metadata.annotations : {}"
    - name: after
      expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
    - name: labelsBefore
      expression: "has(oldObject.metadata.labels) ? oldObject.metadata.labels : {}"
    - name: labelsAfter
      expression: "has(object.metadata.labels) ? object.metadata.labels : {}"
    - name: granting
      expression: >-
        (variables.after.filter(key, !(key in variables.before && variables.before[key] == variables.after[key])) +
        variables.labelsAfter.filter(key, !(key in variables.labelsBefore))).filter(key, key.matches({{ $granting }}))
    {{- include "purelb.changedFields" (dict "part" "spec") | nindent 4 }}
    {{- include "purelb.changedFields" (dict "part" "status" "but" (list "loadBalancer" "conditions")) | nindent 4 }}
  validations:
    - expression: size(variables.granting) == 0
      messageExpression: "'the allocator may not set ' + variables.granting.join(', ') + '. If a webhook adds it, set it on the Service itself'"
    - expression: variables.before.all(key, key.startsWith('purelb.io/') || key in variables.after)
      message: the allocator may remove annotations of purelb.io only
    - expression: >-
        variables.labelsBefore.all(key, key in variables.labelsAfter && variables.labelsAfter[key] == variables.labelsBefore[key]) &&
        (has(object.metadata.ownerReferences) ? object.metadata.ownerReferences : []) ==
        (has(oldObject.metadata.ownerReferences) ? oldObject.metadata.ownerReferences : [])
      message: the allocator may not change labels or owners
    - expression: >-
        (has(object.metadata.finalizers) ? object.metadata.finalizers : []).filter(name, !name.startsWith('ipam.purelb.io/')) ==
        (has(oldObject.metadata.finalizers) ? oldObject.metadata.finalizers : []).filter(name, !name.startsWith('ipam.purelb.io/'))
      message: the allocator may change finalizers of ipam.purelb.io only
    {{- include "purelb.noChangedFields" (dict "part" "spec" "of" "") | nindent 4 }}
    {{- include "purelb.noChangedFields" (dict "part" "status" "of" "") | nindent 4 }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-allocator
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  policyName: purelb-allocator
  validationActions: [Deny]
---
# Only the allocator writes the ConfigMaps with the history of addresses, and it writes no other ConfigMap. Deleting them is not limited.
# To restore a backup, users who could delete this policy can create them too, and then edit their metadata, as Velero does.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-history
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace }}
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [configmaps]
  matchConditions:
    - name: concerns-history
      expression: >-
        (request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:allocator') !=
        object.metadata.name.matches('^purelb-history-(given|moved)-[0-3]$')
    - name: is-no-restore
      expression: >-
        !object.metadata.name.startsWith('purelb-history-') ||
        (request.operation != 'CREATE' &&
        (object.?data != oldObject.?data || object.?binaryData != oldObject.?binaryData || object.?immutable != oldObject.?immutable)) ||
        !authorizer.group('admissionregistration.k8s.io').resource('validatingadmissionpolicies').name('purelb-history').check('delete').allowed()
  validations:
    - expression: "false"
      reason: Forbidden
      messageExpression: >-
        object.metadata.name.startsWith('purelb-history-') ? 'only the allocator writes the history of addresses' :
        'the allocator may write ConfigMaps of its history only'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-history
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  policyName: purelb-history
  validationActions: [Deny]
---
# The only Secret that the allocator creates is the one with the gossip key. Others are worth an administrator's rights: Helm stores its
# releases in Secrets and applies what the latest one contains.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-secrets
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [secrets]
  matchConditions:
    - name: is-allocator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:allocator'
  validations:
    - expression: >-
        request.operation == 'CREATE' && object.metadata.name == 'purelb-memberlist' && object.type == 'Opaque' &&
        has(object.data) && size(object.data) == 1 && 'secretkey' in object.data &&
        !has(object.metadata.ownerReferences) && !has(object.metadata.finalizers) && object.metadata.?labels.?owner.orValue('') != 'helm' &&
        [object.metadata.?labels.orValue({}), object.metadata.?annotations.orValue({})].all(keys,
        !keys.exists(key, key.matches({{ $granting }})))
      reason: Forbidden
      message: the allocator may create one Secret only, purelb-memberlist with the gossip key and without labels or annotations that grant access
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-secrets
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  policyName: purelb-secrets
  validationActions: [Deny]
{{- if .Values.allocator.markPodsOfDeadNodes }}
---
# The allocator marks Pods of dead nodes as not ready. It can turn the condition Ready of a Pod from True to False and change nothing else.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-pods
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [pods, pods/*]
  matchConditions:
    - name: is-allocator
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:allocator'
  variables:
    - name: before
      expression: "has(oldObject.status.conditions) ? oldObject.status.conditions : []"
    - name: after
      expression: "has(object.status.conditions) ? object.status.conditions : []"
    {{- include "purelb.changedFields" (dict "part" "status" "but" (list "conditions")) | nindent 4 }}
  validations:
    - expression: request.subResource == 'status' && request.operation == 'UPDATE'
      message: the allocator may change nothing of a Pod but its status
    - expression: >-
        size(variables.after) == size(variables.before) && variables.after.all(condition, variables.before.exists(old,
        old.type == condition.type && (old == condition ||
        (condition.type == 'Ready' && old.status == 'True' && condition.status == 'False'))))
      message: the allocator may turn the condition Ready of a Pod from True to False, and change no other
    {{- range $field := list "labels" "annotations" "finalizers" "ownerReferences" }}
    - expression: >-
        has(object.metadata.{{ $field }}) == has(oldObject.metadata.{{ $field }}) &&
        (!has(object.metadata.{{ $field }}) || object.metadata.{{ $field }} == oldObject.metadata.{{ $field }})
      message: the allocator may not change metadata.{{ $field }} of a Pod
    {{- end }}
    {{- include "purelb.noChangedFields" (dict "part" "status" "of" " of a Pod") | nindent 4 }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-pods
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  policyName: purelb-pods
  validationActions: [Deny]
{{- end }}
{{- if .Values.lbnodeagent.enabled }}
---
# An agent writes the LBNode of its own node only. The token of a Pod names the node that the Pod runs on (KEP-4193).
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-lbnodeagent
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [purelb.io]
        apiVersions: [v2]
        operations: [CREATE, UPDATE]
        resources: [lbnodes, lbnodes/status]
  matchConditions:
    - name: is-agent
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:lbnodeagent'
  variables:
    - name: node
      expression: >-
        has(request.userInfo.extra) && 'authentication.kubernetes.io/node-name' in request.userInfo.extra ?
        request.userInfo.extra['authentication.kubernetes.io/node-name'][0] : ''
    - name: owners
      expression: "has(object.metadata.ownerReferences) ? object.metadata.ownerReferences : []"
  validations:
    # A token without a node is one that an administrator created for an agent outside of a Pod.
    - expression: variables.node == '' || object.metadata.name == variables.node
      reason: Forbidden
      messageExpression: "'the agent of node ' + variables.node + ' may write the LBNode of its own node only'"
    - expression: >-
        variables.owners.all(owner, owner.kind == 'Node' && owner.apiVersion == 'v1' && owner.name == object.metadata.name)
      message: an LBNode belongs to the Node of its name and to nothing else
    - expression: "!has(object.metadata.finalizers) || size(object.metadata.finalizers) == 0"
      message: an LBNode has no finalizers
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-lbnodeagent
  labels:
    {{- include "purelb.labels" $all | nindent 4 }}
spec:
  policyName: purelb-lbnodeagent
  validationActions: [Deny]
{{- end }}
{{- end }}

{{/*
Variable PARTChanged: fields of a part of an object that an update changes, except those in "but". It compares all fields that there are, so
those that newer versions of Kubernetes add are covered, too. Called with {part, but}.
*/}}
{{- define "purelb.changedFields" -}}
- name: {{ .part }}Before
  expression: "has(oldObject.{{ .part }}) ? dyn(oldObject.{{ .part }}) : dyn({})"
- name: {{ .part }}After
  expression: "has(object.{{ .part }}) ? dyn(object.{{ .part }}) : dyn({})"
- name: {{ .part }}Changed
  expression: >-
    (variables.{{ .part }}After.filter(field,
    !(field in variables.{{ .part }}Before && variables.{{ .part }}Before[field] == variables.{{ .part }}After[field])) +
    variables.{{ .part }}Before.filter(field, !(field in variables.{{ .part }}After)))
    {{- with .but }}.filter(field,
    !(field in ['{{ join "', '" . }}']))
    {{- end }}
{{- end }}

{{/* The validation that such a variable is empty. Called with {part, of}. */}}
{{- define "purelb.noChangedFields" -}}
- expression: size(variables.{{ .part }}Changed) == 0
  messageExpression: >-
    'the allocator may not change ' + variables.{{ .part }}Changed.map(field, '{{ .part }}.' + field).join(', ') + '{{ .of }}'
{{- end }}
