# Three nodes, a dispatcher and the console, for trying things out: there is no TLS, and there are no tokens. See docs/docker.md.
name: spillway

x-program: &program
  build: .
  restart: unless-stopped
  stop_grace_period: 30s
  environment:
    SPILLWAY_ADDRESS: n1:7070,n2:7070,n3:7070

x-node: &node
  <<: *program
  environment:
    SPILLWAY_LISTEN: 0.0.0.0:7070
    SPILLWAY_PEER_LISTEN: 0.0.0.0:7071
    SPILLWAY_PEERS: n1=n1:7071/n1:7070,n2=n2:7071/n2:7070,n3=n3:7071/n3:7070
  healthcheck:
    test: [CMD, spillway, status, --address, "127.0.0.1:7070"]
    interval: 10s
    start_period: 60s

services:
  n1:
    <<: *node
    command: serve --node-id n1 --allow-insecure
    volumes: ["n1:/var/lib/spillway"]
    ports: ["127.0.0.1:7070:7070"]
  n2:
    <<: *node
    command: serve --node-id n2 --allow-insecure
    volumes: ["n2:/var/lib/spillway"]
  n3:
    <<: *node
    command: serve --node-id n3 --allow-insecure
    volumes: ["n3:/var/lib/spillway"]
  dispatcher:
    <<: *program
    command: dispatch
  web:
    <<: *program
    command: web --listen 0.0.0.0:8070 --allow-insecure
    ports: ["127.0.0.1:8070:8070"]

volumes:
  n1:
  n2:
  n3:
