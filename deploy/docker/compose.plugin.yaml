# Add this file to compose.yaml to use the cluster from the host, where the volume plugin runs (docs/docker.md).
# The host can reach an internal network but not Docker's DNS, so the daemons get the fixed addresses in ./hosts.
# The plugin is not a service here: a starting engine waits for its volume plugins before it starts any container.
services:
  node1-metadata: {networks: {storage: {ipv4_address: 172.29.74.11}}}
  node2-metadata: {networks: {storage: {ipv4_address: 172.29.74.12}}}
  node3-metadata: {networks: {storage: {ipv4_address: 172.29.74.13}}}
  node1-chunkserver: {networks: {storage: {ipv4_address: 172.29.74.21}}}
  node2-chunkserver: {networks: {storage: {ipv4_address: 172.29.74.22}}}
  node3-chunkserver: {networks: {storage: {ipv4_address: 172.29.74.23}}}

networks:
  storage:
    ipam:
      config:
        - subnet: 172.29.74.0/24
          gateway: 172.29.74.1
          ip_range: 172.29.74.128/25  # other containers must not take the address of a stopped daemon
