package evenkeel

import (
	"math"
	"time"
)

const (
	// The window applies for this long after a response that came late.
	windowLimitsFor = 10 * time.Second
	// It does not apply to a gateway that has sent nothing for this long, which may have failed.
	windowSilenceMax = 3 * time.Second
	windowFloor      = 8
	// A late result counts only if so many writes have begun since its own.
	windowBacklogMin = 32
)

// A streamWindow keeps a stream of writes from running ahead of a gateway that cannot even read them in time. Such a
// gateway does not see how old they are, so each would end with an unknown outcome.
//
// It counts only the writes after the newest one with a result. Those that wait for a leader therefore take no part.
type streamWindow struct {
	newestTag uint64
	// perSecond is a moving average of the writes that were served in time, as of respondedAt.
	perSecond           float64
	respondedAt, lateAt time.Time
}

// isLate reports whether a result took so long that those of later writes may miss their timeouts.
func isLate(took, timeout time.Duration) bool { return took > timeout*2/3 }

func (w *streamWindow) noteResult(now time.Time, tag uint64, late, served bool) {
	w.perSecond *= math.Exp(w.respondedAt.Sub(now).Seconds())
	if served {
		w.perSecond++
	}
	w.respondedAt, w.newestTag = now, max(w.newestTag, tag)
	if late {
		w.lateAt = now
	}
}

func (w *streamWindow) applies(now time.Time) bool {
	return now.Sub(w.lateAt) <= windowLimitsFor && now.Sub(w.respondedAt) <= windowSilenceMax
}

// admits reports whether the gateway should get to a write with this tag within a third of its timeout.
func (w *streamWindow) admits(now time.Time, tag uint64, timeout time.Duration) bool {
	return !w.applies(now) || tag <= w.newestTag+windowFloor+uint64(w.perSecond*timeout.Seconds()/3)
}
