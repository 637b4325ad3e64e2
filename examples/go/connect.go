package main

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	_ "embed"
	"encoding/binary"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
)

//go:embed api/service_config.json
var serviceConfig string

// connect opens a channel that spreads its calls over those servers that are up.
func connect(addresses []string, certs string) *grpc.ClientConn {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(certs + "/ca.pem")))
	identity := must(tls.LoadX509KeyPair(certs+"/client.pem", certs+"/client.key"))
	// Every server certificate has the name "mailraft".
	config := &tls.Config{ServerName: "mailraft", RootCAs: roots, Certificates: []tls.Certificate{identity}}

	var state resolver.State
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	servers := manual.NewBuilderWithScheme("list")
	servers.InitialState(state)

	return must(grpc.Dial("list:///mailraft",
		grpc.WithResolvers(servers),
		grpc.WithTransportCredentials(credentials.NewTLS(config)),
		grpc.WithDefaultServiceConfig(serviceConfig),
		// By default, a request of more than 256 KiB is not retried.
		grpc.WithDefaultCallOptions(grpc.MaxRetryRPCBufferSize(16<<20)),
		// Pings detect a server that is frozen or has lost power. Go allows no shorter interval.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
	))
}

// newRequestID returns a UUIDv7. With it, a write takes effect once however often it is sent.
func newRequestID() []byte {
	id := make([]byte, 16)
	binary.BigEndian.PutUint64(id, uint64(time.Now().UnixMilli())<<16)
	must(rand.Read(id[6:]))
	id[6], id[8] = id[6]&0x0f|0x70, id[8]&0x3f|0x80 // The version and the variant.
	return id
}

// must ends the program after an error that the tour does not expect.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
