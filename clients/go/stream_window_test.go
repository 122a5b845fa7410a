package evenkeel

import (
	"testing"
	"time"
)

// The gateway of this model answers one write a millisecond, in order, and gets two.
func TestAStreamDoesNotRunAheadOfItsGateway(t *testing.T) {
	var window streamWindow
	var sentAt []time.Time
	start, inTime := time.Now(), 0
	for ms := range 60_000 {
		now := start.Add(time.Duration(ms) * time.Millisecond)
		for range 2 {
			if window.admits(now, uint64(len(sentAt)+1), time.Second) {
				sentAt = append(sentAt, now)
			}
		}
		took := now.Sub(sentAt[ms])
		window.noteResult(now, uint64(ms+1), isLate(took, time.Second), took < time.Second)
		if took < time.Second {
			inTime++
		}
	}
	if inTime < 48_000 {
		t.Errorf("%d of 60,000 results were in time", inTime)
	}
}
