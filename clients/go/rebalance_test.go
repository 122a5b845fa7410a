package evenkeel_test

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"evenkeel"
)

// withoutCredentials leaves the tests' cluster.
func withoutCredentials(t *testing.T) {
	for _, name := range []string{"EVENKEEL_CA", "EVENKEEL_TOKEN_FILE"} {
		// The CLI refuses an empty variable. Setenv restores it after the test.
		t.Setenv(name, "")
		os.Unsetenv(name)
	}
}

func TestRebalanceReportsTheMoves(t *testing.T) {
	withoutCredentials(t)
	dev := cli("dev", "--ports=auto", "--output=json", "--partitions=3", "--data-dir", t.TempDir())
	dev.Env = []string{"EVENKEEL_RAFT_LEASE=4s", "EVENKEEL_TRANSFER_PROBE_TIMEOUT=5s"}
	output, err := dev.StdoutPipe()
	ok(t, err)
	ok(t, dev.Start())
	defer dev.Wait()
	defer dev.Process.Signal(os.Interrupt)
	var announced struct{ Gateway struct{ GRPC, API string } }
	ok(t, json.NewDecoder(output).Decode(&announced))
	t.Setenv("EVENKEEL_GATEWAY", announced.Gateway.GRPC)
	t.Setenv("EVENKEEL_API", announced.Gateway.API+","+announced.Gateway.API)
	client, ctx := connect(t)
	// Repeats the set-up only if a transfer overran its pause budget, which a busy machine can always cause.
	until(t, "a rebalance whose transfers are in time", func() bool {
		for _, line := range []string{"health --wait-healthy", "drain 1 --wait", "undrain 1", "probe restart 1 --wait --recovered"} {
			if output, err := cli(strings.Fields(line)...).CombinedOutput(); err != nil {
				t.Fatalf("%s: %v: %s", line, err, output)
			}
		}
		report, err := client.Rebalance(ctx, evenkeel.WithPolicy(evenkeel.PolicyPrimary))
		t.Log(report, err)
		if slices.ContainsFunc(report.Partitions, overran) {
			return false
		}
		ok(t, err)
		moved := func(p evenkeel.PartitionReport) bool { return p.Result == "TRANSFERRED" && p.To == "1" }
		if !report.FinishedAt.After(report.StartedAt) || !slices.ContainsFunc(report.Partitions, moved) {
			t.Fatal("the report has no times, or no move to broker 1")
		}
		return true
	})
}

// overran reports whether the leader abandoned the transfer because it took too long.
func overran(p evenkeel.PartitionReport) bool {
	return slices.Contains([]string{"PAUSE_FAILED", "REPLICATION_TIMED_OUT", "TIMEOUT_NOW_EXHAUSTED", "LEADER_CHANGED"}, p.Result)
}

func TestRebalanceIsRefused(t *testing.T) {
	t.Parallel()
	operator, ctx := connect(t)
	is(t, errOf(operator.Rebalance(ctx, evenkeel.WithPolicy("best"))), evenkeel.ErrInvalidArgument)
	writer, _ := connect(t, evenkeel.WithTokenFile(clusterFile("app.token")))
	is(t, errOf(writer.Rebalance(ctx)), evenkeel.ErrPermissionDenied)
	is(t, writer.Colocate(ctx, t.Name(), 0), evenkeel.ErrPermissionDenied)
}

func TestRebalanceRepeatsItsKeyAndReportsAFailure(t *testing.T) {
	withoutCredentials(t)
	var firstKey atomic.Value
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch key := r.Header.Get("Idempotency-Key"); {
		case r.URL.Path == "/cluster/v2/rebalance/7":
			io.WriteString(w, `{"rebalanceId": 7, "result": "FAILED", "partitions": [{"result": "LAG_TOO_HIGH", "to": null}]}`)
		case firstKey.CompareAndSwap(nil, key):
			http.Error(w, "a proxy's page", http.StatusForbidden)
		case key == "" || key != firstKey.Load():
			t.Errorf("the key %q follows %q", key, firstKey.Load())
		default:
			if body, _ := io.ReadAll(r.Body); string(body) != "{}" {
				t.Errorf("the request %s does not leave the policy to the gateway", body)
			}
			io.WriteString(w, `{"runningRebalance": {"rebalanceId": 7}}`)
		}
	}))
	defer api.Close()
	client, ctx := connect(t, evenkeel.WithAPI(api.URL))
	if report, err := client.Rebalance(ctx); !errors.Is(err, evenkeel.ErrIncomplete) || report.Partitions[0].Result != "LAG_TOO_HIGH" {
		t.Fatal(report, err)
	}
}
