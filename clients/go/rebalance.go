package evenkeel

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
)

const (
	rebalancePath         = "/cluster/v2/rebalance"
	rebalancePollInterval = 200 * time.Millisecond
)

// ErrIncomplete means that a rebalance has failed for some partition, or was cancelled. It comes with the report.
var ErrIncomplete = errors.New("evenkeel: the rebalance is incomplete")

// A Policy says how a rebalance chooses leaders.
type Policy string

// The policies.
const (
	PolicyPrimary   Policy = "primary"    // the caught-up replica with the highest priority
	PolicyEvenCount Policy = "even-count" // equally many partitions for each broker
	PolicyRecords   Policy = "records"    // equally many records for each broker
	PolicyLoad      Policy = "load"       // the least load on the busiest broker
)

// A RebalanceReport says what a rebalance has done.
type RebalanceReport struct {
	ID uint64 `json:"rebalanceId"`
	// Result is COMPLETED, FAILED or CANCELLED.
	Result     string            `json:"result"`
	StartedAt  time.Time         `json:"startedAt"`
	FinishedAt time.Time         `json:"finishedAt"`
	Partitions []PartitionReport `json:"partitions"`
}

// A PartitionReport says what a rebalance has done with one partition.
type PartitionReport struct {
	Partition int `json:"partitionId"`
	// Result is TRANSFERRED, ALREADY_LEADER, or why the partition lacks its desired leader, such as LAG_TOO_HIGH.
	Result string `json:"result"`
	// From and To are the node ids of the old and the new leader, if it has moved.
	From string `json:"from"`
	To   string `json:"to"`
	// GapMillis is how long writes were paused.
	GapMillis float64 `json:"gapMs"`
	// Detail is for people.
	Detail string `json:"detail"`
}

// Rebalance moves leaders to where they should be, and waits for the report. It needs the role operate. If ctx ends
// meanwhile, the rebalance goes on, and the error matches [ErrOutcomeUnknown].
func (c *Client) Rebalance(ctx context.Context, opts ...RebalanceOption) (RebalanceReport, error) {
	if c.apiErr != nil {
		return RebalanceReport{}, c.apiErr
	}
	var started struct {
		Running *RebalanceReport `json:"runningRebalance"`
	}
	body, _ := json.Marshal(struct {
		Policy Policy `json:"policy,omitempty"`
	}{gather(opts).policy})
	if err := c.cluster.callAPI(ctx, rebalancePath, body, &started); err != nil {
		return RebalanceReport{}, err
	}
	if started.Running == nil {
		return RebalanceReport{}, fmt.Errorf("%w: the API's response names no rebalance", ErrOutcomeUnknown)
	}
	report := *started.Running
	for report.Result == "" {
		c.cluster.sleep(ctx, rebalancePollInterval)
		var next RebalanceReport
		if err := c.cluster.callAPI(ctx, fmt.Sprintf("%s/%d", rebalancePath, report.ID), nil, &next); err != nil {
			return report, fmt.Errorf("%w: rebalance %d goes on: %w", ErrOutcomeUnknown, report.ID, contextErr(ctx, err))
		}
		report = next
	}
	if report.Result != "COMPLETED" {
		return report, fmt.Errorf("%w: see `evenkeel rebalance status %d`", ErrIncomplete, report.ID)
	}
	return report, nil
}

// callAPI makes a GET, or with a body a POST that applies at most once.
func (c *cluster) callAPI(ctx context.Context, path string, body []byte, response any) error {
	call := &call{method: rebalancePath, attemptTimeout: 2 * c.attemptTimeout}
	method, key := http.MethodGet, rand.Text()
	if body != nil {
		method, call.doubt = http.MethodPost, new(doubt)
	}
	return c.retry(ctx, call, c.apis, func(a *attempt) *failure {
		ctx, cancel := context.WithTimeout(ctx, a.timeout)
		defer cancel()
		defer context.AfterFunc(c.ctx, cancel)()
		var connected atomic.Bool
		ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }})
		url := "https://" + a.address + path
		if a.identity.tls == nil {
			url = "http://" + a.address + path
		}
		request, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
		if err != nil {
			return &failure{code: codes.Unavailable, message: err.Error()}
		}
		if body != nil {
			request.Header.Set("Content-Type", "application/json")
			request.Header.Set("Idempotency-Key", key)
		}
		if a.identity.token != "" {
			request.Header.Set("Authorization", "Bearer "+a.identity.token)
		}
		transport := &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: a.identity.tls.Clone(), DisableKeepAlives: true}
		defer transport.CloseIdleConnections()
		received, err := transport.RoundTrip(request)
		if err == nil {
			defer received.Body.Close()
			return decodeResponse(received, response)
		}
		if errors.Is(err, context.DeadlineExceeded) {
			return &failure{code: codes.DeadlineExceeded, message: errSilent.Error(), sent: connected.Load()}
		}
		return &failure{code: codes.Unavailable, message: err.Error(), sent: connected.Load()}
	})
}

var codeByStatus = map[int]codes.Code{
	http.StatusBadRequest:   codes.InvalidArgument,
	http.StatusUnauthorized: codes.Unauthenticated,
	http.StatusForbidden:    codes.PermissionDenied,
	http.StatusNotFound:     codes.NotFound,
	http.StatusConflict:     codes.FailedPrecondition,
}

func decodeResponse(received *http.Response, response any) *failure {
	f := &failure{code: codes.Unavailable, message: received.Status, sent: true}
	body := json.NewDecoder(io.LimitReader(received.Body, responseBytesMax))
	if received.StatusCode/100 == 2 {
		if err := body.Decode(response); err != nil {
			f.message = "cannot read the response: " + err.Error()
			return f
		}
		return nil
	}
	var problem struct{ Detail, Reason string }
	if strings.HasPrefix(received.Header.Get("Content-Type"), "application/problem+json") && body.Decode(&problem) == nil {
		f.message, f.reason = cmp.Or(problem.Detail, f.message), problem.Reason
		if code, ok := codeByStatus[received.StatusCode]; ok {
			f.code, f.fromEvenkeel = code, true
		}
	}
	return f
}
