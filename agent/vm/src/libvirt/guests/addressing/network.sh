#!/bin/sh
# Runs in a Linux guest, by its agent. It writes below /run alone, so all is gone with the next boot.
# shellcheck disable=SC2086 # Lists of addresses are split into words.
PATH=$PATH:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL=C
umask 022

# interface MAC: the adapter, or the bridge or bond that it is a part of.
interface() {
  for link in /sys/class/net/*; do
    if [ -e "$link/device" ] && [ "$(cat "$link/address")" = "$1" ]; then
      while [ -e "$link/master" ]; do link=$(readlink -f "$link/master"); done
      echo "${link##*/}"
      return
    fi
  done
  echo "no interface has the address $1" >&2
  return 1
}

# report MAC...
report() {
  for mac; do
    name=$(interface "$mac") || continue
    echo "adapter $mac"
    ip -o address show dev "$name"
    for family in 4 6; do ip -$family route show dev "$name" | grep '^default'; done
  done
  grep -hs '^nameserver' /etc/resolv.conf /run/systemd/resolve/resolv.conf
}

# Whether the guest has yet to bring up its own configuration, which would replace ours.
is_starting() {
  [ -d /run/systemd/system ] &&
    systemctl list-jobs | grep -qE ' (networking|network|ifup@.*|NetworkManager|systemd-networkd|cloud-init-local)\.service +start '
}

# of FAMILY ADDRESS...: those of one family.
of() {
  wanted=$1
  shift
  for one; do
    case $wanted$one in 4*:*) ;; 4* | 6*:*) printf '%s ' "$one" ;; esac
  done
}

# ask_servers SERVERS: covers the resolver's file. systemd-resolved is told for each interface instead.
ask_servers() {
  if [ -z "$1" ] || [ ! -f /etc/resolv.conf ] || grep -q '^nameserver 127\.0\.0\.53' /etc/resolv.conf; then return; fi
  rest=$(grep -v '^nameserver' /etc/resolv.conf)
  { printf 'nameserver %s\n' $1 && echo "$rest"; } >/run/landfall-resolv.conf
  cmp -s /run/landfall-resolv.conf /etc/resolv.conf || mount -o bind /run/landfall-resolv.conf /etc/resolv.conf
}

by_network_manager() {
  state=$(nmcli -g GENERAL.STATE device show "$name" 2>/dev/null) || return
  case $state in *unmanaged* | *externally*) return 1 ;; esac
  set --
  for family in $families; do
    first=$(of $family $gateways)
    set -- "$@" "ipv$family.method" manual "ipv$family.addresses" "$(of $family $addresses | tr ' ' , | sed 's/,$//')" \
      "ipv$family.gateway" "${first%% *}" "ipv$family.routes" ''
    [ -z "$servers" ] || set -- "$@" "ipv$family.dns" "$(of $family $servers)"
  done
  profile=$(nmcli -g UUID,DEVICE connection show --active | sed -n "s/:$name\$//p")
  if [ -z "$profile" ]; then
    profile=landfall-$name
    nmcli connection add save no type ethernet ifname "$name" con-name "$profile" connection.autoconnect-priority 999
  fi
  nmcli connection modify --temporary "$profile" "$@" && nmcli --wait 20 connection up "$profile"
}

# A copy of the interface's file comes first, with other addresses. Drop-ins can remove none before systemd 256.
by_networkd() {
  file=$(sed -n 's/^NETWORK_FILE=//p' "/run/systemd/netif/links/$(cat "/sys/class/net/$name/ifindex")" 2>/dev/null)
  [ -f "$file" ] || return
  own=/run/systemd/network/00-landfall-$name.network
  mkdir -p "${own%/*}"
  {
    printf '[Match]\nName=%s\n' "$name"
    cat "$file" "/etc/systemd/network/${file##*/}.d/"*.conf 2>/dev/null | awk -v families="$families" -v servers="$servers" '
      function end_section() { if (!dropped) printf "%s", held; held = "" }
      /^ *\[/ { end_section(); section = $0; dropped = /Match/ }
      /^ *(Address|Gateway) *=/ && index(families, /:/ ? 6 : 4) { if (section ~ /Network/) next; dropped = 1 }
      /^ *DNS *=/ && servers != "" { next }
      { held = held $0 "\n" }
      END { end_section() }'
    echo '[Network]'
    case $families in *4*) echo DHCP=no ;; esac
    for one in $addresses; do echo "Address=$one"; done
    for one in $gateways; do echo "Gateway=$one"; done
    for one in $servers; do echo "DNS=$one"; done
  } >"$own.new"
  mv "$own.new" "$own"
  { networkctl reload && networkctl reconfigure "$name"; } || systemctl restart systemd-networkd || return
  # It works in the background, and not at all without a carrier.
  for _ in 1 2 3 4 5 6 7 8 9 10; do
    ! ip -o address show dev "$name" | grep -qF " ${addresses%% *} " || return 0
    sleep 1
  done
  return 1
}

# ifupdown has done its work, and only its DHCP client would act again.
by_hand() {
  ip link set "$name" up || return
  for family in $families; do
    for file in "/run/dhclient${family#4}.$name.pid" "/run/udhcpc.$name.pid" "/run/dhcpcd/$name-$family.pid" \
      "/run/dhcpcd/$name.pid"; do
      [ ! -s "$file" ] || kill -KILL "$(cat "$file")"
    done
    ip -$family address flush dev "$name" scope global
    for _ in 1 2 3 4 5; do ip -$family route del default dev "$name" 2>/dev/null; done
  done
  for one in $addresses; do ip address add "$one" dev "$name" || return; done
  metric=1
  for one in $gateways; do
    ip route replace default via "$one" dev "$name" metric $((metric += 1)) || return
  done
  [ -z "$servers" ] || resolvectl dns "$name" $servers 2>/dev/null || true
}

# give MAC ADDRESSES GATEWAYS SERVERS: a family without an address among them stays as it is.
give() {
  name=$(interface "$1") || return
  addresses=$2 gateways=$3 servers=$4 families=
  for family in 4 6; do
    [ -z "$(of $family $addresses)" ] || families="$families $family"
  done
  by_network_manager || by_networkd || by_hand
}
