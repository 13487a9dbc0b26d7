# Checks that every server is healthy, and that a client can log in. The arguments are the commands' TLS options.
print_login() {
    for file in /secrets/passwords/*; do
        case $file in *.second) continue ;; esac
        printf 'sasl:%s:' "${file##*/}"
        cat "$file"
        return
    done
}

# After an upgrade, DNS caches may still hold the former addresses of the pods.
deadline=$(($(date +%s) + 60))
until table=$(trioquorum status --strict "$@"); do
    if [ "$(date +%s)" -ge $deadline ]; then
        echo "$table"
        exit 1
    fi
    sleep 5
done
echo "$table"
if [ -d /secrets/passwords ]; then
    (umask 077 && print_login >/credentials/login)
    set -- "$@" --auth-file /credentials/login
fi
trioquorum stat /zookeeper --wait 30 "$@" >/dev/null
echo "The ensemble is healthy, and a client can open a session."
