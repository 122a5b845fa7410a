package evenkeel

import (
	"context"
	"crypto/tls"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	checkTimeout = 2 * time.Second
	// Failed calls start at most one search in this time.
	searchInterval = time.Second
	// The pause between two new connections doubles from the first to the second.
	searchPauseMin, searchPauseMax = 250 * time.Millisecond, 4 * time.Second
)

// search looks for another gateway behind the link's address, for as long as its own is isolated. The link stays until
// one is found: without a majority, a load balancer may accept no new connections, and stale reads need this one.
func (c *cluster) search(l *link) {
	if !l.isSearching.CompareAndSwap(false, true) {
		return
	}
	c.spawn(func() {
		for pause := searchPauseMin; c.tryAnother(l); pause = min(2*pause, searchPauseMax) {
			c.sleep(c.ctx, pause*3/4+rand.N(pause/2))
		}
		c.sleep(c.ctx, searchInterval)
		l.isSearching.Store(false)
	})
}

// tryAnother opens one new connection if necessary, and reports whether the search must go on.
func (c *cluster) tryAnother(l *link) bool {
	if c.check(c.ctx, l.conn) != health.HealthCheckResponse_NOT_SERVING {
		return false
	}
	conn := c.dialServing(c.ctx, l.address, l.tls)
	if conn != nil {
		c.links.replace(l.route, l, l.tls, conn)
	}
	return conn == nil
}

// reviewIfDue returns to the first gateway of the client's order that serves, in the background. Otherwise a gateway that
// has restarted would stay without clients.
func (c *cluster) reviewIfDue() {
	candidates := c.gateways.dueForReview(uptime())
	if len(candidates) == 0 {
		return
	}
	c.spawn(func() {
		id := c.credentials.current()
		for index, address := range candidates {
			conn := c.dialServing(c.ctx, address, id.tls)
			if conn == nil {
				continue
			}
			if c.refusesCredentials(conn, id) {
				conn.Close()
				continue
			}
			c.links.replace(route{address, forCalls}, nil, id.tls, conn)
			c.gateways.returnTo(int32(index))
			return
		}
	})
}

// refusesCredentials reads the topology, which any valid credentials may. A health check needs none.
func (c *cluster) refusesCredentials(conn *grpc.ClientConn, id *identity) bool {
	ctx, cancel := context.WithTimeout(outgoing(c.ctx, id), checkTimeout)
	defer cancel()
	err := conn.Invoke(ctx, "/evenkeel.v1.Cluster/Topology", new(emptypb.Empty), new(emptypb.Empty))
	return status.Code(err) == codes.Unauthenticated
}

// dialServing returns a new connection if it leads to a gateway that serves, and otherwise nil.
func (c *cluster) dialServing(ctx context.Context, address string, config *tls.Config) *grpc.ClientConn {
	conn, err := dial(address, config, true)
	if err == nil && c.check(ctx, conn) != health.HealthCheckResponse_SERVING {
		conn.Close()
		return nil
	}
	return conn
}

// check returns UNKNOWN if the gateway does not respond, or if ctx has ended.
func (c *cluster) check(ctx context.Context, conn *grpc.ClientConn) health.HealthCheckResponse_ServingStatus {
	ctx, cancel := context.WithTimeout(outgoing(ctx, new(identity)), checkTimeout)
	defer cancel()
	response, err := health.NewHealthClient(conn).Check(ctx, &health.HealthCheckRequest{})
	if status.Code(err) == codes.Unimplemented {
		// A proxy may pass only Evenkeel's own services.
		return health.HealthCheckResponse_SERVING
	}
	return response.GetStatus()
}
