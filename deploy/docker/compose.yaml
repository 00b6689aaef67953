# Three nodes on one Docker host. Run these commands from the root of the checkout:
#   docker compose -f deploy/docker/compose.yaml up -d --build
#   docker compose -f deploy/docker/compose.yaml run --rm cli dfs cluster status
# All nodes share one machine. To survive the failure of a machine, deploy with Kubernetes or systemd.
name: dfs

x-service: &service
  image: dfs:0.8
  restart: unless-stopped  # `docker compose ps` shows each daemon's health: the image checks /healthz
  stop_grace_period: 30s
  networks: [storage]
  environment: {DFS_CLUSTER: /cluster/cluster.json}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  depends_on:
    init: {condition: service_completed_successfully}

# Compose orders only some stops, and skips services whose profile is not named. These entry points and the service
# wait-for-mounts therefore keep the daemons running until the mounts have committed (dfs/compose/README.md).
x-daemon: &daemon
  <<: *service
  entrypoint: [tini, --, python, -m, dfs.compose, daemon]
  stop_grace_period: 220s
  cpu_shares: &weight 10240  # the default is 1024; busy containers must not starve their own storage
  # Large jobs write unlinked scratch files, which would take memory in /tmp.
  environment: {DFS_CLUSTER: /cluster/cluster.json, SQLITE_TMPDIR: /data}

x-client: &client
  <<: *service
  entrypoint: [tini, --, python, -m, dfs.compose, client]
  restart: on-failure  # stays stopped after `down` and `stop`
  # A plain `down` leaves the stopped container, which cannot start without its old network. This reference to
  # another container makes the next `up` replace it.
  volumes_from: ["wait-for-mounts:ro"]
  depends_on:
    wait-for-mounts: {condition: service_started}
    # With `restart`, `up` stops a client before it replaces the daemons, and `restart` waits until they are back.
    node1-metadata: {condition: service_healthy, restart: true}
    node2-metadata: {condition: service_healthy, restart: true}
    node3-metadata: {condition: service_healthy, restart: true}
    node1-chunkserver: {condition: service_healthy, restart: true}
    node2-chunkserver: {condition: service_healthy, restart: true}
    node3-chunkserver: {condition: service_healthy, restart: true}

services:
  init:
    image: dfs:0.8
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile}
    user: "0:0"  # root is needed to chown the new volumes to user dfs
    network_mode: none
    volumes:
      - cluster:/cluster
      - node1:/node1
      - node2:/node2
      - node3:/node3
      - ./cluster.yaml:/etc/dfs/cluster.yaml:ro
    # Safe to repeat: existing files are not changed. A cluster created by a release without credentials has no
    # certificate authority (CA) and runs without authentication until you add one (docs/docker.md), which the
    # metadata nodes then store. The daemons have --insecure-listen-any only for such clusters; the flag does not
    # disable existing credentials. The CA in /cluster stays owned by root, because only this container needs it.
    command:
      - sh
      - -ec
      - |
        test -e /cluster/cluster.json || dfs cluster init --dir /cluster --spec /etc/dfs/cluster.yaml
        papers=
        for file in /cluster/authority.pem /node?/metadata/authority.pem; do
          test ! -e $$file || papers="--authority $$file"
        done
        for n in 1 2 3; do
          for role in metadata chunkserver; do
            dfs node format --cluster-map /cluster/map --name node$$n --role $$role --data /node$$n/$$role $$papers
          done
          chown -R 7400:7400 /node$$n
        done
        find /cluster ! -name authority.pem -exec chown 7400:7400 {} +

  node1-metadata: {<<: *daemon, volumes: ["cluster:/cluster:ro", "node1:/data"], command: [python, -m, metadata, --data, /data/metadata, --map, /cluster/map, --insecure-listen-any, --metrics, "0.0.0.0:9100"]}
  node2-metadata: {<<: *daemon, volumes: ["cluster:/cluster:ro", "node2:/data"], command: [python, -m, metadata, --data, /data/metadata, --map, /cluster/map, --insecure-listen-any, --metrics, "0.0.0.0:9100"]}
  node3-metadata: {<<: *daemon, volumes: ["cluster:/cluster:ro", "node3:/data"], command: [python, -m, metadata, --data, /data/metadata, --map, /cluster/map, --insecure-listen-any, --metrics, "0.0.0.0:9100"]}
  node1-chunkserver: {<<: *daemon, volumes: ["cluster:/cluster:ro", "node1:/data"], command: [python, -m, chunkserver, --data, /data/chunkserver, --map, /cluster/map, --insecure-listen-any, --metrics, "0.0.0.0:9100"]}
  node2-chunkserver: {<<: *daemon, volumes: ["cluster:/cluster:ro", "node2:/data"], command: [python, -m, chunkserver, --data, /data/chunkserver, --map, /cluster/map, --insecure-listen-any, --metrics, "0.0.0.0:9100"]}
  node3-chunkserver: {<<: *daemon, volumes: ["cluster:/cluster:ro", "node3:/data"], command: [python, -m, chunkserver, --data, /data/chunkserver, --map, /cluster/map, --insecure-listen-any, --metrics, "0.0.0.0:9100"]}

  # `down` and `stop` wait for this service. Its log names the mounts that are still in use.
  wait-for-mounts:
    <<: *service
    stop_grace_period: 720h
    depends_on: [node1-metadata, node2-metadata, node3-metadata, node1-chunkserver, node2-chunkserver, node3-chunkserver]
    volumes: ["cluster:/cluster:ro"]
    command: [python, -m, dfs.compose, coordinator]

  bootstrap:
    <<: *service
    restart: on-failure
    volumes: ["cluster:/cluster:ro"]
    command: [dfs, cluster, bootstrap, --wait, "60"]

  # Runs the backup policies. Add the directory of a target to its volumes, or the AWS_* variables to its environment.
  #   docker compose -f deploy/docker/compose.yaml exec backup dfs backup add default --every 1h
  backup:
    <<: *service
    networks: [storage, backup]
    volumes: ["cluster:/cluster:ro", "scratch:/var/tmp"]
    healthcheck: {disable: true}  # the image's own health check works only for daemons
    command: [sh, -c, "while sleep 300; do dfs backup run; done"]

  # docker compose -f deploy/docker/compose.yaml run --rm cli dfs volume create default
  cli:
    <<: *service
    profiles: [tools]
    restart: "no"
    volumes: ["cluster:/cluster", "scratch:/var/tmp"]  # /cluster is writable, so that the operator's credential can be rotated
    command: [dfs, cluster, status]

  # Mounts the volume `default` at ${DFS_MOUNTS:-/mnt/dfs}/fs of the host:
  #   mkdir -p /mnt/dfs
  #   docker compose -f deploy/docker/compose.yaml --profile mount up -d mount
  mount:
    <<: *client
    profiles: [mount]
    user: "0:0"
    pid: host  # lets the mount identify its callers, as `.snapshots` needs
    environment: {DFS_CLUSTER: /cluster/cluster.json, TINI_SUBREAPER: "1"}  # tini is not PID 1
    stop_grace_period: 140s  # dirty data gets up to two minutes to reach the cluster
    cpu_shares: *weight
    devices: [/dev/fuse]
    device_cgroup_rules: ["c 10:237 rwm", "b 7:* rwm"]  # a loop device makes sync and umount wait
    cap_drop: []
    cap_add: [SYS_ADMIN, LINUX_IMMUTABLE]
    security_opt: ["apparmor:unconfined"]
    volumes:
      - cluster:/cluster:ro
      - scratch:/var/tmp
      - saved-changes:/var/lib/dfs-mounts/saved-changes  # what the mount could not commit before it ended
      - sessions:/run/dfs  # lets a mount take over the previous session immediately after a crash
      - {type: bind, source: "${DFS_MOUNTS:-/mnt/dfs}", target: /dfs, bind: {propagation: rshared, create_host_path: true}}
    healthcheck:  # the image's own health check works only for daemons
      test: [CMD, timeout, "20", sh, -c, "mountpoint -q /dfs/fs && stat /dfs/fs"]
      timeout: 25s
      start_period: 60s
    command:
      - sh
      - -ec
      - |
        while umount -l /dfs/fs 2>/dev/null; do :; done
        dfs mount-point protect /dfs/fs
        # A restarted or recreated container remains the same client, so that it cannot escape a fence.
        export DFS_CLIENT_NOTE=/run/dfs/$$(cat /proc/sys/kernel/random/boot_id).client
        find /run/dfs -name '*.client' ! -path $$DFS_CLIENT_NOTE -delete
        exec dfs mount --foreground default /dfs/fs

  # Serves S3 at http://127.0.0.1:9000 of the host. It has no TLS, so do not publish the port on another address.
  #   docker compose -f deploy/docker/compose.yaml --profile s3 up -d s3
  s3:
    <<: *client
    profiles: [s3]
    stop_grace_period: 40s
    networks: [storage, s3]
    ports: ["127.0.0.1:9000:9000"]
    volumes: ["cluster:/cluster:ro", "scratch:/var/tmp"]
    environment: {DFS_CLUSTER: /cluster/cluster.json, DFS_S3_OPTIONS: "${DFS_S3_OPTIONS:-}"}  # further flags
    command:
      - sh
      - -fc
      - exec dfs s3 serve --listen 0.0.0.0:9000 --behind-proxy --domain localhost --domain s3.localhost --metrics 0.0.0.0:9100 $$DFS_S3_OPTIONS

  # Serves the key-value store at http://127.0.0.1:9010 of the host, also without TLS.
  #   docker compose -f deploy/docker/compose.yaml --profile kv up -d kv
  kv:
    <<: *client
    profiles: [kv]
    stop_grace_period: 40s
    networks: [storage, kv]
    ports: ["127.0.0.1:9010:9010"]
    volumes: ["cluster:/cluster:ro", "scratch:/var/tmp"]
    command: [dfs, kv, serve, --listen, "0.0.0.0:9010", --behind-proxy, --metrics, "0.0.0.0:9100"]

networks:
  s3:  # Docker publishes no ports from an internal network
  kv:
  backup:  # reaches buckets
  storage:
    internal: true  # reachable from this project only

volumes:
  cluster:
  scratch:  # for the clients' unlinked temporary files, which would take memory in /tmp
  saved-changes:
  sessions:
  node1:
  node2:
  node3:
