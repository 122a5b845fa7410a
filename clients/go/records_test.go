package evenkeel_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"evenkeel"
)

func TestConditionsAndTTLs(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	key := t.Name() + "\xff\x00"
	is(t, errOf(client.Put(ctx, key, nil, evenkeel.IfPresent())), evenkeel.ErrPreconditionFailed, evenkeel.ErrRefused)
	if sum, err := client.Increment(ctx, key, -3, evenkeel.WithTTL(time.Hour)); sum != -3 {
		t.Fatal(sum, err)
	}
	record, err := client.Get(ctx, key)
	if err != nil || record.Key != key || record.TTL != time.Hour || record.ExpiresIn <= 0 {
		t.Fatal(record, err)
	}
	written, err := client.Persist(ctx, key, evenkeel.IfRevision(record.Revision))
	ok(t, err)
	is(t, errOf(client.Delete(ctx, key, evenkeel.IfRevision(record.Revision))), evenkeel.ErrPreconditionFailed)
	is(t, errOf(client.Delete(ctx, key, evenkeel.IfRevision(evenkeel.Revision{}))), evenkeel.ErrRefused)
	if record, err = client.Get(ctx, key, evenkeel.Stale()); err != nil || record.TTL != 0 || record.Revision != written.Revision {
		t.Fatal(record, err)
	}
	if deleted, err := client.Delete(ctx, key, evenkeel.IfVersion(2)); !deleted.Existed {
		t.Fatal(deleted, err)
	}
	is(t, errOf(client.Get(ctx, key)), evenkeel.ErrNotFound)
}

func TestAMessageAbove4MiBArrives(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	ok(t, client.Colocate(ctx, "large/", 0))
	mirror, err := client.Mirror(ctx, "large/")
	ok(t, err)
	// The batch is just below 4 MiB, and its changes are above.
	var ops []evenkeel.Op
	for i := range 2000 {
		ops = append(ops, evenkeel.OpPut(fmt.Sprintf("large/%04d", i), bytes.Repeat([]byte("x"), 2070)))
	}
	ok(t, errOf(client.Batch(ctx, ops...)))
	ok(t, mirror.Wait(ctx, func() bool { return errOf(mirror.Get("large/0000")) == nil }))
	if records, err := mirror.Snapshot(); len(records) != len(ops) {
		t.Fatal(len(records), err)
	}
}

func TestARefusalWithLongKeysIsARefusal(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	var ops []evenkeel.Op
	for i := range 30 {
		ops = append(ops, evenkeel.OpPut(fmt.Sprint(strings.Repeat("\xff", 1000), i), nil))
	}
	is(t, errOf(client.Batch(ctx, ops...)), evenkeel.ErrInvalidArgument)
}

func TestBadCallsAreRefusedWithTheirReason(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	key, callbacks := t.Name(), evenkeel.Callbacks{Load: loadNothing}
	for i, c := range []struct {
		reason string
		err    error
	}{
		{"EMPTY_KEY", errOf(client.Put(ctx, "", nil))},
		{"EMPTY_KEY", errOf(client.WatchKey(ctx, ""))},
		{"EMPTY_KEY", errOf(client.LockKey(ctx, ""))},
		{"EMPTY_BATCH", errOf(client.Batch(ctx))},
		{"EMPTY_OPERATION", errOf(client.Batch(ctx, evenkeel.Op{}))},
		{"VALUE_TOO_LARGE", errOf(client.Put(ctx, key, make([]byte, 1<<20+1)))},
		{"MESSAGE_TOO_LARGE", errOf(client.Put(ctx, key, make([]byte, 20<<20)))},
		{"BAD_PRECONDITION", errOf(client.Put(ctx, key, nil, evenkeel.IfAbsent(), evenkeel.IfPresent()))},
		{"BAD_TTL", errOf(client.Put(ctx, key, nil, evenkeel.WithTTL(0)))},
		{"BAD_TTL", errOf(client.Put(ctx, key, nil, evenkeel.WithTTL(-time.Hour)))},
		{"BAD_TTL", errOf(client.NewSession(evenkeel.WithTTL(10)))},
		{"BAD_PAGE_SIZE", errOf(client.Page(ctx, key, nil, evenkeel.WithPageSize(-5)))},
		{"BAD_AFTER", errOf(client.Watch(ctx, key, evenkeel.After("")))},
		{"BAD_AFTER", errOf(client.Watch(ctx, key, evenkeel.After("x@1:2")))},
		{"BAD_AFTER", errOf(client.Watch(ctx, key, evenkeel.After("1:2,1:3")))},
		{"BAD_TIMEOUT", errOf(client.Lock(ctx, key, evenkeel.WithTTL(0)))},
		{"BAD_POOL_NAME", errOf(client.Lock(ctx, "a b"))},
		{"BAD_POOL_NAME", errOf(client.Pool(ctx, "\xff"))},
		{"BAD_MEMBER", errOf(client.Join(ctx, key, 1, callbacks, evenkeel.WithName("\xff")))},
		{"BAD_SHARDS", errOf(client.Join(ctx, key, -1, callbacks))},
		{"BAD_COLOCATION", client.Colocate(ctx, key, -1)},
	} {
		var refused *evenkeel.RefusedError
		if !errors.As(c.err, &refused) || refused.Reason != c.reason || !errors.Is(c.err, evenkeel.ErrInvalidArgument) {
			t.Errorf("call %d: got %v, want %s", i, c.err, c.reason)
		}
	}
	// As in an errgroup, the cause is another call's error.
	cancelled, cancel := context.WithCancelCause(ctx)
	cancel(errOf(client.Get(ctx, key)))
	if _, err := client.Put(cancelled, key, nil); err != context.Canceled {
		t.Errorf("a call with an ended context: %v", err)
	}
	is(t, errOf(client.Get(ctx, key)), evenkeel.ErrNotFound)
}

func TestBadOptionsNameTheirCause(t *testing.T) {
	t.Setenv("EVENKEEL_CA", "")
	for cause, option := range map[string]evenkeel.Option{
		"at least one":       evenkeel.WithGateways(),
		"brackets":           evenkeel.WithGateways("::1"),
		"one HOST:PORT":      evenkeel.WithGateways("127.0.0.1:1,127.0.0.1:2"),
		"65535":              evenkeel.WithGateways("127.0.0.1:70000"),
		"only with WithTLS":  evenkeel.WithGateways("https://127.0.0.1"),
		"unencrypted":        evenkeel.WithGateways("gateway.test"),
		"positive":           evenkeel.WithTimeout(0),
		"one line of ASCII":  evenkeel.WithToken("a\nb"),
		"larger than":        evenkeel.WithTokenFile("/dev/zero"),
		"no certificate":     evenkeel.WithTLS(evenkeel.TLS{CAFile: clusterFile("tokens")}),
		"both files or":      evenkeel.WithTLS(evenkeel.TLS{CertFile: clusterFile("ca.crt")}),
		"does not match pub": evenkeel.WithTLS(evenkeel.TLS{CertFile: clusterFile("ca.crt"), KeyFile: clusterFile("broker-0.key")}),
	} {
		if _, err := evenkeel.New(option); !errors.Is(err, evenkeel.ErrInvalidArgument) || !strings.Contains(err.Error(), cause) {
			t.Errorf("got %v, want %q", err, cause)
		}
	}
	is(t, errOf(evenkeel.New(evenkeel.WithTokenFile(clusterFile("missing")))), evenkeel.ErrInvalidArgument, fs.ErrNotExist)
	t.Setenv("EVENKEEL_FENCE", "pool/1")
	is(t, errOf(evenkeel.New()), evenkeel.ErrInvalidArgument)
}

// `run outside` builds the first block, which is a whole program.
func TestTheREADMEShowsTheExamples(t *testing.T) {
	readme, err := os.ReadFile("README.md")
	ok(t, err)
	examples, err := os.ReadFile("example_test.go")
	ok(t, err)
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllSubmatch(readme, -1)[1:]
	if len(blocks) == 0 {
		t.Fatal("the README has no examples")
	}
	for _, block := range blocks {
		if !bytes.Contains(bytes.ReplaceAll(examples, []byte("\n\t"), []byte("\n")), block[1]) {
			t.Errorf("example_test.go lacks:\n%s", block[1])
		}
	}
}

func TestARevisionHasTheTextOfTheCLI(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	written, err := client.Put(ctx, t.Name(), nil)
	ok(t, err)
	shown, err := cli("get", t.Name(), "--output=json").Output()
	ok(t, err)
	text := written.Revision.String()
	parsed, err := evenkeel.ParseRevision(text)
	if ok(t, err); parsed != written.Revision || !strings.Contains(string(shown), `"`+text+`"`) {
		t.Errorf("%s is read as %v, and the CLI shows %s", text, parsed, shown)
	}
	for _, bad := range []string{"", "7", text[2:], "00" + text, text[:33], text + "-1", "x" + text[1:]} {
		is(t, errOf(evenkeel.ParseRevision(bad)), evenkeel.ErrInvalidArgument)
	}
}
