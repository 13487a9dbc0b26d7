# Sourced by the scripts that run several checks. "step COMMAND..." runs one and continues after a failure; "finish"
# lists the failed steps and exits with 1 if there are any.
failed_steps=

step() {
    printf '== %s\n' "$*"
    step_began=$(date +%s)
    "$@" || failed_steps="$failed_steps
  $*"
    printf '== %s s\n' $(($(date +%s) - step_began))
}

finish() {
    if [ -n "$failed_steps" ]; then
        echo "$0: these steps failed:$failed_steps" >&2
        exit 1
    fi
    echo "$0: all steps passed"
    exit 0
}

# "resumable_step FILE NAME COMMAND..." is "step", but skips a NAME that FILE lists as passed, and appends the result to
# FILE. An interrupted step leaves no line, so it runs again.
resumable_step() {
    step_results=$1 step_name=$2
    shift 2
    if [ -f "$step_results" ] && cut -f 1,2 "$step_results" | grep -qxF "$(printf 'passed\t%s' "$step_name")"; then
        printf '== %s passed earlier\n' "$step_name"
        return
    fi
    failed_before=$failed_steps
    step "$@"
    [ "$failed_steps" = "$failed_before" ] && step_result=passed || step_result=failed
    printf '%s\t%s\t%s s\n' "$step_result" "$step_name" $(($(date +%s) - step_began)) >>"$step_results"
}
