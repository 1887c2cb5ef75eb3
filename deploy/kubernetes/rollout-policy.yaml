# A StatefulSet's rolling update ignores disruption budgets. With parallel pod management it also deletes the
# last pod while an earlier one is down, which would cost the quorum. These policies reject that deletion, and
# the controller tries again later. Operators, kubelets and the garbage collector can still delete any pod.
# The objects are cluster-wide, so one copy serves every namespace. They need Kubernetes 1.30.

# Checks each other broker's pod. This is current even before the budget has been recounted.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: tq-rollout-peers
spec:
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
    objectSelector:
      matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
  matchConditions:
    - name: by-the-statefulset-controller
      expression: request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
    - name: of-a-ready-broker
      expression: >-
        !has(oldObject.metadata.deletionTimestamp)
        && oldObject.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
  validations:
    - expression: >-
        params.metadata.name == oldObject.metadata.name || !has(params.metadata.deletionTimestamp)
        && params.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
      reason: Forbidden
      message: another tq broker is not ready; repair it, or delete its pod to update it first
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: tq-rollout-peers
spec:
  policyName: tq-rollout-peers
  validationActions: [Deny]
  # Without a namespace, these are the pods in that of the deleted one.
  paramRef:
    selector:
      matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
    parameterNotFoundAction: Allow
---
# Checks the disruption budget, which also counts a broker that has no pod at the moment. It is not enough
# alone: an API server stops watching budgets, until its restart, if this policy is deleted and created again.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: tq-rollout-budget
spec:
  paramKind: {apiVersion: policy/v1, kind: PodDisruptionBudget}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
    objectSelector:
      matchLabels: {app.kubernetes.io/name: tq, app.kubernetes.io/component: broker}
  matchConditions:
    - name: by-the-statefulset-controller
      expression: request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
    - name: of-a-ready-broker
      expression: >-
        !has(oldObject.metadata.deletionTimestamp)
        && oldObject.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
  validations:
    # The second term lets the StatefulSet scale down.
    - expression: >-
        params.status.?disruptionsAllowed.orValue(0) > 0
        || int(oldObject.metadata.name.find('[0-9]+$')) >= params.status.?expectedPods.orValue(0)
      reason: Forbidden
      message: another tq broker is not ready or has no pod; repair it, or delete its pod to update it first
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: tq-rollout-budget
spec:
  policyName: tq-rollout-budget
  validationActions: [Deny]
  paramRef: {name: tq, parameterNotFoundAction: Allow}
