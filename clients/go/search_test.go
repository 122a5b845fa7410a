package evenkeel

import (
	"testing"

	"google.golang.org/grpc"
	health "google.golang.org/grpc/health/grpc_health_v1"
)

func TestAGatewayWithoutHealthChecksServes(t *testing.T) {
	isolated := func(s grpc.ServerStream) error {
		return s.SendMsg(&health.HealthCheckResponse{Status: health.HealthCheckResponse_NOT_SERVING})
	}
	for want, methods := range map[health.HealthCheckResponse_ServingStatus]handlers{
		health.HealthCheckResponse_SERVING:     nil,
		health.HealthCheckResponse_NOT_SERVING: {health.Health_Check_FullMethodName: isolated},
		health.HealthCheckResponse_UNKNOWN:     {health.Health_Check_FullMethodName: down},
	} {
		c := fakeClient(t, methods).cluster
		conn, err := dial(c.gateways.addresses[0], nil, false)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		if got := c.check(t.Context(), conn); got != want {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}
