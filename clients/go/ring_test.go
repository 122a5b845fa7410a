package evenkeel

import (
	"slices"
	"testing"
	"time"

	v3 "evenkeel/v3"
)

func TestAGatewayIsLeftOnlyIfNothingSucceedsThere(t *testing.T) {
	const now = time.Hour
	for _, c := range []struct {
		name                string
		succeededAgo, began time.Duration
		isLeft              bool
	}{
		{"a slow failure beside successes", time.Second, 2 * time.Second, false},
		{"a slow failure alone", 3 * time.Second, 2 * time.Second, true},
		{"a quick failure beside successes", worksFor / 2, time.Millisecond, false},
		{"a quick failure alone", 2 * worksFor, time.Millisecond, true},
	} {
		r := newRing([]string{"a", "b", "c"})
		r.succeeded(0, 0, now-c.succeededAgo)
		if r.failed(0, now-c.began, now); (r.preferred.Load() != 0) != c.isLeft {
			t.Errorf("%s: the client is at gateway %d", c.name, r.preferred.Load())
		}
	}
}

func TestTheClientFollowsOnlyACallThatLeftItsGateway(t *testing.T) {
	r := newRing([]string{"a", "b", "c"})
	r.succeeded(0, 2, time.Hour)
	r.succeeded(0, 1, time.Hour)
	r.succeeded(0, 0, time.Hour)
	if r.preferred.Load() != 2 {
		t.Errorf("the client is at gateway %d", r.preferred.Load())
	}
}

func TestOneAddressGetsANewConnectionEveryFewMinutes(t *testing.T) {
	r := newRing([]string{"a"})
	var due []time.Duration
	for elapsed := time.Duration(0); elapsed < 7*time.Minute; elapsed += time.Second {
		if slices.Equal(r.dueForReview(uptime()+elapsed), r.addresses) {
			due = append(due, elapsed)
		}
	}
	if len(due) == 0 || due[0] < 3*time.Minute {
		t.Errorf("new connections after %v", due)
	}
}

func TestReturnsThatDoNotLastBecomeRare(t *testing.T) {
	r := newRing([]string{"a", "b"})
	r.leave(0)
	var returns []int
	for review := 1; review <= 68; review++ {
		if len(r.dueForReview(uptime()+time.Duration(review)*20*time.Second)) > 0 {
			returns = append(returns, review)
			r.returnTo(0)
		}
		if review != 63 {
			r.leave(0)
		}
	}
	if !slices.Equal(returns, []int{1, 3, 7, 15, 31, 47, 63, 65, 67}) {
		t.Errorf("returns in the reviews %v", returns)
	}
}

func TestTheClientReturnsToItsFirstGateway(t *testing.T) {
	named := func(name string) handlers {
		return handlers{v3.Requests_Stream_FullMethodName: answeringValue(name)}
	}
	one, other := fakeGateway(t, named("one")), fakeGateway(t, named("other"))
	client := fakeClient(t, nil, WithGateways(one, other))
	names := map[string]string{one: "one", other: "other"}
	r := client.cluster.gateways
	r.leave(0)
	expectValue(t, client, "key", names[r.addresses[1]])
	r.reviewAt.Store(0)
	eventually(t, "the first gateway", func() bool {
		record, _ := client.Get(t.Context(), "key")
		return string(record.Value) == names[r.addresses[0]]
	})
}
