# Three nodes, a router, two gateways and the web process run on one machine for evaluation. In
# production, give each node its own host. docs/containers.md says how far this file is tested.
# First run these commands in this directory:
#
#     mailraft config map map.json --node 1=node-1:7400 --node 2=node-2:7400 --node 3=node-3:7400
#     mailraft certs init --dir authority --nodes 3
#     for name in node-1 node-2 node-3 router gateway web; do
#         install -D -m 0600 -t certs/$name authority/ca.pem authority/$name.pem authority/$name.key
#     done
#     install -m 0600 -t certs/web authority/web.secret
#     mailraft certs issue grpc --role router --dir authority
#     install -D -m 0600 -t certs/grpc authority/ca.pem authority/grpc.* authority/gateway.*
#     sudo install -D -m 0600 -t tls /etc/letsencrypt/live/mail.example.org/*.pem
#     sudo chown -R 10001 certs tls
#
# Each process gets only its own keys. `authority` holds the keys of the certificate authority and
# of the operators. No container mounts it, and it is best stored elsewhere.
name: mailraft

x-process: &process
  image: mailraft
  restart: on-failure
  stop_grace_period: 35s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  # Only `router`, `gateway` and `web` publish ports. All processes share a private network.
  networks: [cluster]
  healthcheck:
    # An engine may pass the host's HTTP proxy into the container, which http.client ignores.
    test:
      - CMD
      - python
      - -c
      - |
        from http.client import HTTPConnection

        connection = HTTPConnection("127.0.0.1:9401", timeout=3)
        connection.request("GET", "/readyz")
        response = connection.getresponse()
        if response.status != 200:
            raise SystemExit(f"{response.status}: {response.read().decode()}")
    interval: 10s
    timeout: 5s
    start_period: 60s

x-environment: &environment
  MAILRAFT_LISTEN_ADDRESS: 0.0.0.0:7400
  MAILRAFT_METRICS_ADDRESS: 0.0.0.0:9400
  MAILRAFT_HEALTH_ADDRESS: 127.0.0.1:9401
  MAILRAFT_MAP_FILE: /etc/mailraft/map.json
  MAILRAFT_CERTS_FOLDER: /etc/mailraft/certs

x-node-environment: &node-environment
  <<: *environment
  MAILRAFT_PEER_ADDRESS: 0.0.0.0:7401
  MAILRAFT_DATA_DIR: /var/lib/mailraft/data

x-frontend-environment: &frontend-environment
  MAILRAFT_SERVER: node-1:7400,node-2:7400,node-3:7400
  MAILRAFT_CERTS_FOLDER: /etc/mailraft/certs
  MAILRAFT_METRICS_ADDRESS: 127.0.0.1:9400
  MAILRAFT_HEALTH_ADDRESS: 127.0.0.1:9401

services:
  node-1:
    <<: *process
    command: [node]
    mem_limit: 2g
    environment: { <<: *node-environment, MAILRAFT_NODE: "1" }
    volumes:
      - node-1:/var/lib/mailraft
      - ./map.json:/etc/mailraft/map.json:ro
      - ./certs/node-1:/etc/mailraft/certs:ro
  node-2:
    <<: *process
    command: [node]
    mem_limit: 2g
    environment: { <<: *node-environment, MAILRAFT_NODE: "2" }
    volumes:
      - node-2:/var/lib/mailraft
      - ./map.json:/etc/mailraft/map.json:ro
      - ./certs/node-2:/etc/mailraft/certs:ro
  node-3:
    <<: *process
    command: [node]
    mem_limit: 2g
    environment: { <<: *node-environment, MAILRAFT_NODE: "3" }
    volumes:
      - node-3:/var/lib/mailraft
      - ./map.json:/etc/mailraft/map.json:ro
      - ./certs/node-3:/etc/mailraft/certs:ro
  router:
    <<: *process
    command: [router]
    mem_limit: 1g
    environment: *environment
    ports: ["127.0.0.1:7400:7400"]
    volumes:
      - ./map.json:/etc/mailraft/map.json:ro
      - ./certs/router:/etc/mailraft/certs:ro
  # The router forwards the calls that log in, deliver to an address and send mail to this gateway.
  # It has the key of a router, so mail clients must not reach it. To send to other servers, give
  # both gateways MAILRAFT_SMTP_RELAY.
  grpc:
    <<: *process
    command: [gateway]
    mem_limit: 1g
    environment:
      <<: *frontend-environment
      MAILRAFT_GRPC_ADDRESS: 0.0.0.0:7400
      MAILRAFT_GRPC_ADVERTISE_ADDRESS: grpc:7400
      MAILRAFT_GRPC_CERTIFICATE: grpc
      TMPDIR: /tmp
    volumes:
      - ./certs/grpc:/etc/mailraft/certs:ro
      - /tmp
  gateway:
    <<: *process
    command: [gateway]
    mem_limit: 1g
    environment:
      <<: *frontend-environment
      MAILRAFT_IMAP_ADDRESS: 0.0.0.0:1143
      MAILRAFT_IMAPS_ADDRESS: 0.0.0.0:1993
      MAILRAFT_POP3_ADDRESS: 0.0.0.0:1110
      MAILRAFT_MANAGESIEVE_ADDRESS: 0.0.0.0:4190
      MAILRAFT_LMTP_ADDRESS: 0.0.0.0:2424
      TMPDIR: /tmp # the default is /var/tmp, which is no volume
      MAILRAFT_TLS_CERTIFICATE: /etc/mailraft/tls/fullchain.pem
      MAILRAFT_TLS_KEY: /etc/mailraft/tls/privkey.pem
    ports: ["127.0.0.1:1110:1110", "127.0.0.1:1143:1143", "127.0.0.1:1993:1993", "127.0.0.1:2424:2424", "127.0.0.1:4190:4190"]
    volumes:
      - ./certs/gateway:/etc/mailraft/certs:ro
      - ./tls:/etc/mailraft/tls:ro
      - /tmp # large incoming messages are buffered here, so it must not be a tmpfs
  # It starts with `--profile web`. Its URL must have a host name of the certificate in `tls`.
  web:
    <<: *process
    profiles: [web]
    command: [web]
    mem_limit: 512m
    environment:
      <<: *frontend-environment
      MAILRAFT_LISTEN_ADDRESS: 0.0.0.0:8400
      MAILRAFT_PUBLIC_URL: https://mail.example.org:8400
      MAILRAFT_WEB_KEY_FILE: /etc/mailraft/certs/web.secret
      MAILRAFT_TLS_CERTIFICATE: /etc/mailraft/tls/fullchain.pem
      MAILRAFT_TLS_KEY: /etc/mailraft/tls/privkey.pem
    ports: ["127.0.0.1:8400:8400"]
    volumes:
      - ./certs/web:/etc/mailraft/certs:ro
      - ./tls:/etc/mailraft/tls:ro

networks:
  cluster: {}

volumes:
  node-1: {}
  node-2: {}
  node-3: {}
