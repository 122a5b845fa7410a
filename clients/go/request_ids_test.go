package evenkeel

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

func TestTheNextWriteOfAKeyInheritsTheAbandonedID(t *testing.T) {
	var ids requestIDs
	key := []string{"key"}
	abandoned, _ := ids.borrow(key, false)
	ids.giveBack(abandoned, key, true, false)
	other, _ := ids.borrow([]string{"other"}, false)
	next, first := ids.borrow(key, false)
	if first != nil || next.id != abandoned.id.plus(2) || other.id.client == abandoned.id.client {
		t.Fatalf("%v, then %v and %v, with the barrier %v", abandoned.id, other.id, next.id, first)
	}
	ids.giveBack(next, key, false, true)
	if ids.keys != 0 || len(ids.byKey) != 0 || len(ids.idle) != 1 {
		t.Errorf("%d keys and %d idle ids are left", ids.keys, len(ids.idle))
	}
}

func TestAbandonedKeysAreBounded(t *testing.T) {
	var ids requestIDs
	for number := range 2 * abandonedKeysMax {
		keys := []string{fmt.Sprint(number)}
		l, _ := ids.borrow(keys, false)
		ids.giveBack(l, keys, true, false)
	}
	if len(ids.byKey) != abandonedKeysMax || len(ids.idle) > 1 {
		t.Errorf("%d keys and %d idle ids", len(ids.byKey), len(ids.idle))
	}
}

// The model is one partition, whose writes overlap and end in any way.
func TestNoAbandonedWriteCanFollowALaterOneOfItsKey(t *testing.T) {
	type write struct {
		loan
		keys []string
		// earlier has the ids of the writes of its keys that were abandoned before it began.
		earlier []requestID
	}
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		var (
			ids       requestIDs
			inFlight  []write
			abandoned = map[string][]requestID{}
			logged    = map[uint64]uint64{}
			used      = map[requestID]bool{}
		)
		for range 200 {
			if len(inFlight) == 0 || random.IntN(2) == 0 {
				w := write{keys: []string{fmt.Sprint(random.IntN(4)), fmt.Sprint(random.IntN(4))}[:1+random.IntN(2)]}
				for _, key := range w.keys {
					w.earlier = append(w.earlier, abandoned[key]...)
				}
				fresh := random.IntN(10) == 0
				for w.id.client == 0 {
					var first *barrier
					if w.loan, first = ids.borrow(w.keys, fresh); first != nil {
						logged[first.id.client] = max(logged[first.id.client], first.id.sequence)
						ids.passed(first)
					}
				}
				if used[w.id] || w.id.sequence <= logged[w.id.client] {
					t.Fatalf("seed %d: the id %v is spent", seed, w.id)
				}
				used[w.id] = true
				inFlight = append(inFlight, w)
				continue
			}
			index := random.IntN(len(inFlight))
			w := inFlight[index]
			inFlight = slices.Delete(inFlight, index, index+1)
			outcome := random.IntN(3)
			wasLogged, isInDoubt := outcome == 0, outcome == 1
			if wasLogged {
				if w.id.sequence <= logged[w.id.client] {
					t.Fatalf("seed %d: %v is superseded", seed, w.id)
				}
				logged[w.id.client] = w.id.sequence
				for _, earlier := range w.earlier {
					if earlier.sequence > logged[earlier.client] {
						t.Fatalf("seed %d: %v may still follow %v", seed, earlier, w.id)
					}
				}
			}
			for _, key := range w.keys {
				if isInDoubt {
					abandoned[key] = append(abandoned[key], w.id)
				}
			}
			ids.giveBack(w.loan, w.keys, isInDoubt, wasLogged)
		}
	}
}
