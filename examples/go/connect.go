package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	_ "embed"
	"encoding/binary"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
)

//go:embed api/service_config.json
var serviceConfig string

var ctx = context.Background() // The service configuration sets the timeouts.

func parseArguments() (addresses []string, certs string) {
	if len(os.Args) < 2 {
		log.Fatalf("usage: %s CERTIFICATE_DIRECTORY [HOST:PORT,...]", os.Args[0])
	}
	if len(os.Args) == 2 {
		return []string{"127.0.0.1:7400"}, os.Args[1]
	}
	return strings.Split(os.Args[2], ","), os.Args[1]
}

// connect opens a channel that spreads its calls over those servers that are up.
func connect(addresses []string, certs string, options ...grpc.DialOption) *grpc.ClientConn {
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

	options = append(options,
		grpc.WithResolvers(servers),
		grpc.WithTransportCredentials(credentials.NewTLS(config)),
		grpc.WithDefaultServiceConfig(serviceConfig),
		// By default, a request of more than 256 KiB is not retried.
		grpc.WithDefaultCallOptions(grpc.MaxRetryRPCBufferSize(16<<20)),
		// Pings detect a server that is frozen or has lost power. Go allows no shorter interval.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
	)
	return must(grpc.Dial("list:///mailraft", options...))
}

// retry is an interceptor that repeats a unary call after a temporary error. It sends the same
// request, so a write keeps its request ID and takes effect once.
func retry(ctx context.Context, method string, request, response any,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	for attempt := 1; ; attempt++ {
		var trailer metadata.MD
		err := invoke(ctx, method, request, response, conn, append(options, grpc.Trailer(&trailer))...)
		delay := time.Second
		pushback := strings.Join(trailer.Get("grpc-retry-pushback-ms"), "")
		if ms, parseErr := strconv.Atoi(pushback); parseErr == nil {
			delay = time.Duration(ms) * time.Millisecond
		} else if !isTemporary(err) {
			return err
		}
		// A sending limit can name a delay of hours, for which no user would wait.
		if attempt == 5 || delay > 10*time.Second {
			return err
		}
		time.Sleep(delay)
	}
}

func isTemporary(err error) bool {
	return status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded
}

// newRequestID returns a UUIDv7. With it, a write takes effect once however often it is sent.
func newRequestID() []byte {
	id := make([]byte, 16)
	binary.BigEndian.PutUint64(id, uint64(time.Now().UnixMilli())<<16)
	must(rand.Read(id[6:]))
	id[6], id[8] = id[6]&0x0f|0x70, id[8]&0x3f|0x80 // The version and the variant.
	return id
}

// must ends the program after an error that the example does not expect.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
