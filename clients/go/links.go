package evenkeel

import (
	"context"
	"crypto/tls"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	grpccredentials "google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
)

const (
	responseBytesMax = 64 << 20
	// A silent connection is replaced once it is this old.
	linkAgeMin = 5 * time.Second
	// A connection that is silent for this long is closed, even if no other one works.
	deadAfter = time.Minute
)

// A purpose is what a connection carries. A proxy may limit the streams of each, and watches keep theirs.
type purpose int

const (
	forCalls purpose = iota
	forWatches
	// Only a busy client renews on a connection of its own.
	forRenewals
)

// A route names one of the connections to a gateway.
type route struct {
	address string
	purpose purpose
}

// A link is a connection to one gateway. It reconnects by itself when it breaks.
type link struct {
	route
	conn   *grpc.ClientConn
	tls    *tls.Config
	opened time.Time
	// responses shows whether the gateway is silent, or only one call is slow.
	responses atomic.Uint64
	liveness  liveness
	shared    sharedStream
	// isIsolated is the result of the last check of a search. Calls may then time out although the connection works.
	isSearching, isIsolated atomic.Bool
	// users is guarded by links.mu.
	users int
}

// links keeps one current link for each route. A link that was replaced stays open until its last call ends.
type links struct {
	mu      sync.Mutex
	current map[route]*link
	// open is nil once the client is closed.
	open map[*link]struct{}
}

// acquire returns a link that must be released.
func (ls *links) acquire(r route, config *tls.Config) (*link, error) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.open == nil {
		return nil, ErrClosed
	}
	l := ls.current[r]
	if l == nil || l.tls != config {
		conn, err := dial(r.address, config, false)
		if err != nil {
			return nil, err
		}
		l = ls.install(r, config, conn)
	}
	l.users++
	return l, nil
}

// retire stops using a silent link, and reports whether it has. After an outage TCP may wait long before it sends again,
// and the name or the load balancer may lead elsewhere by now.
func (ls *links) retire(l *link) bool {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	isDue := !l.isIsolated.Load() && ls.current[l.route] == l && time.Since(l.opened) >= linkAgeMin
	if isDue {
		delete(ls.current, l.route)
	}
	return isDue
}

// forget gives a route's later calls a new connection.
func (ls *links) forget(r route) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	old := ls.current[r]
	delete(ls.current, r)
	ls.closeIfUnused(old)
}

// restore undoes retire, unless the successor has been replaced. The caller has acquired both links.
func (ls *links) restore(old, successor *link) bool {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.current[old.route] == successor {
		ls.current[old.route] = old
	}
	return ls.current[old.route] == old
}

func (ls *links) release(l *link) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	l.users--
	ls.closeIfUnused(l)
}

// others counts the uses of a link besides the caller's.
func (ls *links) others(l *link) int {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	return l.users - 1
}

// replace gives a route's later calls this connection. It closes it instead if the client has closed, or if the route's
// link is not the expected one, unless that is nil.
func (ls *links) replace(r route, expected *link, config *tls.Config, conn *grpc.ClientConn) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.open == nil || expected != nil && ls.current[r] != expected {
		go conn.Close()
	} else {
		ls.install(r, config, conn)
	}
}

func (ls *links) install(r route, config *tls.Config, conn *grpc.ClientConn) *link {
	old := ls.current[r]
	l := &link{conn: conn, route: r, tls: config, opened: time.Now()}
	ls.current[r] = l
	ls.open[l] = struct{}{}
	ls.closeIfUnused(old)
	return l
}

func (ls *links) closeIfUnused(l *link) {
	if _, open := ls.open[l]; open && l.users == 0 && ls.current[l.route] != l {
		delete(ls.open, l)
		// Closing a TLS connection may block, and other calls need the mutex.
		go l.conn.Close()
	}
}

// close ends all calls.
func (ls *links) close() {
	ls.mu.Lock()
	open := ls.open
	ls.open = nil
	ls.mu.Unlock()
	var closing sync.WaitGroup
	for l := range open {
		closing.Go(func() { l.conn.Close() })
	}
	closing.Wait()
}

// dial tries a name's addresses in the resolver's order, unless they are to be shuffled.
func dial(address string, config *tls.Config, shuffle bool) (*grpc.ClientConn, error) {
	security := insecure.NewCredentials()
	if config != nil {
		security = grpccredentials.NewTLS(config)
	}
	// With passthrough, each attempt to connect resolves the name. gRPC's resolver would keep an answer for 30 s.
	target := url.URL{Scheme: "passthrough", Path: "/" + address}
	policy := "{}"
	if shuffle {
		target.Scheme, policy = "dns", `{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}`
	}
	return grpc.NewClient(target.String(),
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultServiceConfig(policy),
		grpc.WithTransportCredentials(security),
		grpc.WithDisableRetry(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseBytesMax)),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: deadAfter}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           grpcbackoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 5 * time.Second,
		}),
	)
}

// outgoing replaces any metadata of the caller's, which is meant for other servers.
func outgoing(ctx context.Context, id *identity, pairs ...string) context.Context {
	md := metadata.Pairs(pairs...)
	md.Set("evenkeel-reconnects", "true")
	if id.token != "" {
		md.Set("authorization", "Bearer "+id.token)
	}
	return metadata.NewOutgoingContext(ctx, md)
}
