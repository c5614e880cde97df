#!/bin/sh
# Restarts the brokers of kubernetes.yaml that do not run its current pod template, one at a time.
#
#     deploy/kubernetes-rollout.sh [KUBECTL OPTION...]      for example: --namespace shop
#
# Pods are evicted, not deleted, so the API server refuses to stop a ready broker while another is
# not ready. That also holds against a drain or a second rollout at the same time. Only a pod
# whose broker is not running is deleted, because the budget would protect even three that crash.
#
# Exits 0 once every broker is up to date and ready, and 1 if no broker could be restarted for
# ROLLOUT_TIMEOUT seconds (default 1800). You can interrupt it, and run it again to continue.
set -eu

NAME=ringlog
TIMEOUT="${ROLLOUT_TIMEOUT:-1800}"
POD_FIELDS='{range .items[*]}{.metadata.name},{.metadata.namespace},{.metadata.uid},'\
'{.metadata.labels.controller-revision-hash},{.status.conditions[?(@.type=="Ready")].status},'\
'{.status.containerStatuses[?(@.name=="broker")].state.running.startedAt},'\
'{.metadata.deletionTimestamp}{"\n"}{end}'

case "$TIMEOUT" in
*[!0-9]*)
    echo "ROLLOUT_TIMEOUT must be a number of seconds, not '$TIMEOUT'" >&2
    exit 2
    ;;
esac

# Without the budget, every eviction would succeed at once.
kubectl "$@" get poddisruptionbudget "$NAME" >/dev/null

# Takes one step. Sets `waiting` to what holds up the rollout, or to nothing if it is complete.
step() {
    state="$(kubectl "$@" get statefulset "$NAME" -o \
        'jsonpath={.metadata.generation},{.status.observedGeneration},{.spec.replicas},{.status.updateRevision}')"
    IFS=, read -r generation observed replicas revision <<END
$state
END
    if [ "$generation" != "$observed" ]; then
        waiting="Kubernetes has not processed the change yet"
        return
    fi

    pods="$(kubectl "$@" get pods -l "app.kubernetes.io/name=$NAME" -o "jsonpath=$POD_FIELDS")"
    ready=0 unready="" next="" next_unready="" next_stopped=""
    while IFS=, read -r pod namespace uid own_revision is_ready running_since deleted; do
        if [ "$is_ready" = True ] && [ -z "$deleted" ]; then
            ready=$((ready + 1))
            [ "$own_revision" = "$revision" ] || next="$pod,$namespace,$uid"
        elif [ -n "$pod" ]; then
            unready="$unready $pod"
            if [ "$own_revision" != "$revision" ] && [ -z "$deleted" ]; then
                next_unready="$pod,$namespace,$uid"
                [ -n "$running_since" ] || next_stopped="$next_unready"
            fi
        fi
    done <<END
$pods
END

    # An outdated broker that is not ready goes first, because the change may be what repairs it.
    if [ -n "$next_stopped" ]; then
        restart delete "$next_stopped" "$@"
    elif [ -n "$next_unready" ]; then
        restart evict "$next_unready" "$@"
    elif [ -n "$unready" ] || [ "$ready" -lt "$replicas" ]; then
        waiting="$ready of $replicas brokers are ready${unready:+; not ready:$unready}"
    elif [ -n "$next" ]; then
        restart evict "$next" "$@"
    else
        waiting=""
    fi
}

# The UID keeps a pod that has been replaced meanwhile from being removed again.
evict() {
    kubectl "$@" create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" -f - <<END
{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "$pod"},
 "deleteOptions": {"preconditions": {"uid": "$uid"}}}
END
}

delete() {
    kubectl "$@" delete --raw "/api/v1/namespaces/$namespace/pods/$pod" -f - <<END
{"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": "$uid"}}
END
}

# restart evict|delete POD,NAMESPACE,UID [KUBECTL OPTION...]
restart() {
    remove="$1"
    IFS=, read -r pod namespace uid <<END
$2
END
    shift 2
    if answer="$("$remove" "$@" 2>&1)"; then
        waiting="restarting $pod"
        deadline=$(($(date +%s) + TIMEOUT))
    else
        waiting="cannot restart $pod yet: $answer"
    fi
}

deadline=$(($(date +%s) + TIMEOUT))
shown=""
while :; do
    step "$@"
    [ -n "$waiting" ] || break
    [ "$waiting" = "$shown" ] || printf '%s\n' "$waiting"
    shown="$waiting"
    if [ "$(date +%s)" -gt "$deadline" ]; then
        printf '%s\n' "no progress for $TIMEOUT s: $waiting; repair that, then run this again" >&2
        exit 1
    fi
    sleep 1
done
echo "all $replicas brokers are up to date and ready"
