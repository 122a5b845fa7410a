// Adapter lets tests/conformance drive the Go client.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"log/slog"
	"os"
	"sync"
	"time"

	"evenkeel"
)

type request struct {
	ID, Call               int
	Op, On, As             string
	Gateways               []string
	TokenFile              string `json:"token_file"`
	CAFile                 string `json:"ca_file"`
	Fence                  string
	Key, Value, Name, Pool string
	Prefix, Start, End     string
	After                  evenkeel.Cursor
	Stale                  bool
	Shards                 int
	Operations             []map[string]struct{ Key, Value string }
	KeepTTL                bool    `json:"keep_ttl"`
	IfAbsent               bool    `json:"if_absent"`
	KeysOnly               bool    `json:"keys_only"`
	PageSize               int     `json:"page_size"`
	Timeout                millis  `json:"timeout_ms"`
	AttemptTimeout         millis  `json:"attempt_timeout_ms"`
	TTL                    millis  `json:"ttl_ms"`
	Wait                   *millis `json:"wait_ms"`
}

type millis int64

func (m millis) duration() time.Duration { return time.Duration(m) * time.Millisecond }

type object = map[string]any

// handles has what is open by name, and calls the cancel function of each request by id.
var handles, calls sync.Map

func main() {
	slog.SetDefault(slog.New(slog.DiscardHandler))
	log.SetOutput(os.Stderr)
	var writing sync.Mutex
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var r request
		if err := input.Decode(&r); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		ctx, cancel := context.WithCancel(context.Background())
		calls.Store(r.ID, cancel)
		go func() {
			defer calls.Delete(r.ID)
			defer cancel()
			response := serve(ctx, r)
			response["id"] = r.ID
			writing.Lock()
			defer writing.Unlock()
			if err := output.Encode(response); err != nil {
				log.Fatal(err)
			}
		}()
	}
}

func serve(ctx context.Context, r request) object {
	on, _ := handles.Load(r.On)
	result, err := perform(ctx, r, on)
	if err != nil {
		return object{"error": describe(ctx, err)}
	}
	if r.As == "" {
		return object{"ok": result}
	}
	handles.Store(r.As, result)
	if lock, ok := result.(interface{ Token() uint64 }); ok {
		return object{"ok": lock.Token()}
	}
	return object{"ok": nil}
}

func describe(ctx context.Context, err error) object {
	kind, refused := "other", new(evenkeel.RefusedError)
	switch {
	case ctx.Err() != nil && errors.Is(err, context.Canceled):
		kind = "cancelled"
	case errors.Is(err, evenkeel.ErrOutcomeUnknown):
		kind = "unknown"
	case errors.As(err, &refused):
		kind = "refused"
	case errors.Is(err, evenkeel.ErrLocked):
		kind = "timeout"
	case errors.Is(err, evenkeel.ErrUnavailable):
		kind = "unavailable"
	case errors.Is(err, evenkeel.ErrClosed):
		kind = "closed"
	}
	return object{"kind": kind, "reason": refused.Reason, "message": err.Error()}
}
