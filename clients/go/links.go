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
	forLargeWrites
)

// A route names one of the connections to a gateway.
type route struct {
	address string
	purpose purpose
}

// A link is a connection to one gateway. It reconnects by itself when it breaks.
type link struct {
	route
	conn *grpc.ClientConn
	tls  *tls.Config
	// keepsAddresses means that it would go on trying the addresses that its name had, for 30 s.
	keepsAddresses bool
	// responses shows whether the gateway is silent, or only one call is slow.
	responses atomic.Uint64
	// silent ends when a stream has found the gateway silent.
	silent        context.Context
	declareSilent context.CancelFunc
	isSearching   atomic.Bool
	// The rest is guarded by links.mu.
	users          int
	awaitsAdoption bool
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
		l = ls.add(r, config, conn, false)
		ls.install(l)
	}
	l.users++
	return l, nil
}

// acquireNew returns a new link that must be released. Nothing else uses it unless it is adopted.
func (ls *links) acquireNew(r route, config *tls.Config) (*link, error) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if ls.open == nil {
		return nil, ErrClosed
	}
	conn, err := dial(r.address, config, true)
	if err != nil {
		return nil, err
	}
	l := ls.add(r, config, conn, true)
	l.users++
	l.awaitsAdoption = true
	return l, nil
}

// adopt gives a route's later calls a link from acquireNew, which the caller still holds. It ignores any other.
func (ls *links) adopt(l *link) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if l.awaitsAdoption {
		l.awaitsAdoption = false
		ls.install(l)
	}
}

// forget gives later calls a new connection in place of this one.
func (ls *links) forget(l *link) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	ls.uninstall(l)
}

// declareSilent ends the single calls that wait on a link, and replaces it. The other connections to its address
// probably lead to the same machine, and would take long to find that out.
func (ls *links) declareSilent(l *link) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	for _, l := range []*link{l, ls.current[route{l.address, forWatches}], ls.current[route{l.address, forRenewals}]} {
		if l != nil {
			l.declareSilent()
			ls.uninstall(l)
		}
	}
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
		ls.install(ls.add(r, config, conn, true))
	}
}

func (ls *links) add(r route, config *tls.Config, conn *grpc.ClientConn, keepsAddresses bool) *link {
	l := &link{conn: conn, route: r, tls: config, keepsAddresses: keepsAddresses}
	l.silent, l.declareSilent = context.WithCancel(context.Background())
	ls.open[l] = struct{}{}
	return l
}

func (ls *links) install(l *link) {
	old := ls.current[l.route]
	ls.current[l.route] = l
	ls.closeIfUnused(old)
}

func (ls *links) uninstall(l *link) {
	if ls.current[l.route] == l {
		delete(ls.current, l.route)
		ls.closeIfUnused(l)
	}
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
