# Converts the Secrets below /secrets into the files that a zoo.cfg needs, in the memory volume /credentials.
refuse() {
    echo "$*" >&2
    exit 2
}

# A key store is one file with the key and the certificates. The server reloads it when it is replaced.
write_key_stores() (
    umask 077
    for name in client-tls peer-tls; do
        [ -d /secrets/$name ] || continue
        awk 1 /secrets/$name/tls.key /secrets/$name/tls.crt >/credentials/new || exit
        cmp -s /credentials/new /credentials/$name.pem || mv /credentials/new /credentials/$name.pem
    done
)

write_jaas_file() (
    umask 077
    exec >/credentials/jaas.conf
    echo 'Server { org.apache.zookeeper.server.auth.DigestLoginModule required'
    for file in /secrets/passwords/*; do
        [ -f "$file" ] || refuse "passwords.secret is empty; add a key for each user"
        name=${file##*/}
        if LC_ALL=C tr '\000' '\r' <"$file" | LC_ALL=C grep -q -e "$(printf '\r')" -e "^$(printf '\357\273\277')"; then
            refuse "passwords.secret: the password of $name has a byte-order mark or CRLF, or is UTF-16; save it as plain UTF-8"
        fi
        if [ "$(grep -c '' "$file")" != 1 ] || grep -qF '${' "$file"; then
            refuse "passwords.secret: the password of $name must be one line without \${; choose another"
        fi
        # An auth file cannot hold such a password, because its lines are stripped.
        if grep -q '[[:blank:]]$' "$file"; then
            refuse "passwords.secret: the password of $name ends with a space; remove it"
        fi
        case $name in
        # In a basic-auth Secret, this key would become a user whose password is the real user's name.
        username) refuse "passwords.secret has the key username; name each key after its user instead" ;;
        *.second) option=trioquorum_second_${name%.second} ;;
        *) option=user_$name ;;
        esac
        sed "s/[\\\\\"]/\\\\&/g; s/.*/\"$option\"=\"&\" /" "$file"
    done
    echo '; };'
)

# Prints the base64 text of each certificate in a PEM file, if there is one, on a line of its own.
list_certificates() {
    [ ! -e "$1" ] || LC_ALL=C awk '
        /-----END / { if (text != "") print text; inside = 0; text = "" }
        inside { gsub("[^A-Za-z0-9+/]", ""); text = text $0 }
        /-----BEGIN .*CERTIFICATE-----/ && !/^[ \t]*#/ { inside = 1 }' "$1" | sort -u
}

if [ -n "$(for name in client-tls peer-tls; do list_certificates /secrets/$name/ca.crt; done | sort | uniq -d)" ]; then
    refuse "clientTls.secret and peerTls.secret have the same CA, so any of its certificates could copy all znodes;" \
        "give the peers a CA of their own"
fi
# The second certificate of a chain is the CA that signed the first.
peer_issuer=$(awk '/BEGIN CERTIFICATE/ {n++} n == 2 && !/-----/' /secrets/peer-tls/tls.crt 2>/dev/null | tr -d '\r\n')
if [ -n "$peer_issuer" ] && ! tr -d '\r\n' </secrets/peer-tls/ca.crt | grep -qF "$peer_issuer"; then
    echo "warning: the peers have an intermediate CA, but trust a CA above it, so every certificate below that one can" \
        "copy all znodes; set peerTls.caSecret to a Secret whose ca.crt is the intermediate CA" >&2
fi
[ ! -d /secrets/passwords ] || write_jaas_file
write_key_stores
while sleep 5; do write_key_stores || true; done &
