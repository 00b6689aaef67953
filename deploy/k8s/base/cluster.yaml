# Input of `dfs cluster init --spec`: one entry per pod of the StatefulSets. Replicas are placed in
# different zones and on different hosts, so enter the real zones and hosts of your cluster.
nodes:
  - {name: metadata-0, host: host-a, rack: r1, zone: zone-a, metadata_addr: "tcp://metadata-0.metadata.dfs.svc:7401"}
  - {name: metadata-1, host: host-b, rack: r2, zone: zone-b, metadata_addr: "tcp://metadata-1.metadata.dfs.svc:7401"}
  - {name: metadata-2, host: host-c, rack: r3, zone: zone-c, metadata_addr: "tcp://metadata-2.metadata.dfs.svc:7401"}
  - {name: chunkserver-0, host: host-a, rack: r1, zone: zone-a, chunk_addr: "tcp://chunkserver-0.chunkserver.dfs.svc:7402"}
  - {name: chunkserver-1, host: host-b, rack: r2, zone: zone-b, chunk_addr: "tcp://chunkserver-1.chunkserver.dfs.svc:7402"}
  - {name: chunkserver-2, host: host-c, rack: r3, zone: zone-c, chunk_addr: "tcp://chunkserver-2.chunkserver.dfs.svc:7402"}
