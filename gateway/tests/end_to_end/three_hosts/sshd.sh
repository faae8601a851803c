# Lets the key in $KEY log in to a test host as `admin`, who may use sudo. The server has its own
# host key, and listens on a further address, $ADDRESS.
useradd --create-home --password '*' admin
install -D -m 644 /dev/stdin /home/admin/.ssh/authorized_keys <<<"$KEY"
printf '%s\n' 'admin ALL=(ALL) NOPASSWD: ALL' 'Defaults logfile=/var/log/sudo' >/etc/sudoers
rm -f /etc/ssh/ssh_host_*
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/key
ip address add "$ADDRESS/16" dev eth0
mkdir -p /run/sshd
/usr/sbin/sshd -f /dev/null -h /etc/ssh/key -o "ListenAddress=$ADDRESS" \
    -o KexAlgorithms=curve25519-sha256 -o Ciphers=aes128-gcm@openssh.com >/var/log/sshd 2>&1 &
