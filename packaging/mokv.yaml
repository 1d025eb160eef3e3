# One server, for clients on this machine. `mokv serve --help` lists all settings.
data-dir: /var/lib/mokv
bootstrap: true

# For a cluster, replace `bootstrap` with these lines before the first start, on each machine:
#
# bind-addr: kv-1.example.com:8401
# start-join-addrs: [kv-1.example.com:8401, kv-2.example.com:8401, kv-3.example.com:8401]
# bootstrap-expect: 3
#
# With a name, a new server never joins another cluster that has taken the address of a seed.
# cluster-name: production
