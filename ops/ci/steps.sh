# Sourced by the scripts that run several checks. "step COMMAND..." runs one and continues after a failure; "finish"
# lists the failed steps and exits with 1 if there are any.
failed_steps=

step() {
    printf '== %s\n' "$*"
    step_began=$(date +%s)
    "$@" || failed_steps="$failed_steps
  $*"
    step_seconds=$(($(date +%s) - step_began))
    printf '== %s s\n' "$step_seconds"
}

finish() {
    if [ -n "$failed_steps" ]; then
        echo "$0: these steps failed:$failed_steps" >&2
        exit 1
    fi
    echo "$0: all steps passed"
    exit 0
}
