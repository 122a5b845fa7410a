package evenkeel

import (
	"time"

	v1 "evenkeel/v1"
)

// Each call takes its own type of option, so one that does not apply fails to compile.
type (
	// A WriteOption configures a put or an increment: a [Condition], or [WithTTL].
	WriteOption interface {
		option
		forWrite()
	}
	// A Condition makes an operation fail with [ErrPreconditionFailed] unless it holds. An operation has at most one.
	Condition interface {
		WriteOption
		forCondition()
	}
	// A ListOption configures [Store.List] and [Store.Page].
	ListOption interface {
		option
		forList()
	}
	// A ReadOption configures [Store.Get], and is a [ListOption] too.
	ReadOption interface {
		ListOption
		forRead()
	}
	// A WatchOption configures [Store.Watch] and [Store.WatchKey].
	WatchOption interface {
		option
		forWatch()
	}
	// A JoinOption configures [Client.Join].
	JoinOption interface {
		option
		forJoin()
	}
	// A LockOption configures [Client.Lock].
	LockOption interface {
		option
		forLock()
	}
	// A MemberOption is both a [JoinOption] and a [LockOption].
	MemberOption interface {
		JoinOption
		LockOption
	}
	// A TTLOption configures a write, and everything that has a lease.
	TTLOption interface {
		WriteOption
		MemberOption
	}
	// A RebalanceOption configures [Client.Rebalance].
	RebalanceOption interface {
		option
		forRebalance()
	}
)

type options struct {
	conditions []*v1.Precondition
	ttl        *time.Duration

	stale, keysOnly bool
	start, end      string
	pageSize        int
	after           *Cursor

	name, info         string
	unloadTime         *time.Duration
	loadsMax           *int
	automatic, noFence bool

	policy Policy
}

type option interface{ apply(*options) }

// setter implements all types of option. The function that returns one decides where it may be used.
type setter func(*options)

func (s setter) apply(o *options) { s(o) }
func (setter) forWrite()          {}
func (setter) forCondition()      {}
func (setter) forList()           {}
func (setter) forRead()           {}
func (setter) forWatch()          {}
func (setter) forJoin()           {}
func (setter) forLock()           {}
func (setter) forRebalance()      {}

func gather[O option](opts []O) *options {
	o := new(options)
	for _, opt := range opts {
		opt.apply(o)
	}
	return o
}

func condition(p *v1.Precondition) Condition {
	return setter(func(o *options) { o.conditions = append(o.conditions, p) })
}

// IfAbsent requires that there is no record.
func IfAbsent() Condition {
	return condition(&v1.Precondition{Condition: &v1.Precondition_MustNotExist{MustNotExist: true}})
}

// IfPresent requires that there is a record.
func IfPresent() Condition {
	return condition(&v1.Precondition{Condition: &v1.Precondition_MustExist{MustExist: true}})
}

// IfRevision requires that nobody has written the record since it had this revision.
func IfRevision(r Revision) Condition {
	return condition(&v1.Precondition{Condition: &v1.Precondition_RevisionEquals{RevisionEquals: r.message()}})
}

// IfVersion requires this version. Versions start again after a delete, so prefer [IfRevision].
func IfVersion(version uint64) Condition {
	return condition(&v1.Precondition{Condition: &v1.Precondition_VersionEquals{VersionEquals: version}})
}

// WithTTL makes a record expire after 1 s to 365 days. An increment uses it only if it creates the record.
//
// A session, lock or member expires this long after its last renewal, by default 10 s. Members and the locks of
// [Client.Lock] take 2 s to 5 min.
func WithTTL(ttl time.Duration) TTLOption { return setter(func(o *options) { o.ttl = &ttl }) }

// Stale lets any replica serve a read, which may then miss recent writes.
func Stale() ReadOption { return setter(func(o *options) { o.stale = true }) }

// WithRange lists only the keys from start up to, but not including, end. An empty string is no bound.
func WithRange(start, end string) ListOption {
	return setter(func(o *options) { o.start, o.end = start, end })
}

// KeysOnly leaves the values of a list empty.
func KeysOnly() ListOption { return setter(func(o *options) { o.keysOnly = true }) }

// WithPageSize sets how many records one request returns at most. The default and maximum is 1,000.
func WithPageSize(n int) ListOption { return setter(func(o *options) { o.pageSize = n }) }

// After starts a watch exactly after a cursor, instead of now.
func After(cursor Cursor) WatchOption { return setter(func(o *options) { o.after = &cursor }) }

// WithName names a member or a lock's holder for people. The default is the host's name and the process id.
func WithName(name string) MemberOption { return setter(func(o *options) { o.name = name }) }

// WithInfo sets a text that readers of the pool see, such as the member's address.
func WithInfo(info string) MemberOption { return setter(func(o *options) { o.info = info }) }

// WithUnloadTime sets how long before its TTL a lease ends, so that the work has stopped before it passes on. The
// default is a tenth of the TTL, and the maximum half.
func WithUnloadTime(d time.Duration) MemberOption {
	return setter(func(o *options) { o.unloadTime = &d })
}

// WithMaxLoads sets how many calls of [Callbacks.Load] run at once, by default 64. Thousands can delay heartbeats.
func WithMaxLoads(n int) JoinOption { return setter(func(o *options) { o.loadsMax = &n }) }

// Automatic makes the pool rebalance by itself while this member is in it.
func Automatic() JoinOption { return setter(func(o *options) { o.automatic = true }) }

// WithoutFencing skips the write to every partition that shuts a lock's earlier holders out. It suits a lock that
// guards no records.
func WithoutFencing() LockOption { return setter(func(o *options) { o.noFence = true }) }

// WithPolicy sets how a rebalance chooses leaders. The default is the gateway's rebalance.policy.
func WithPolicy(policy Policy) RebalanceOption { return setter(func(o *options) { o.policy = policy }) }

func (o *options) leaseTTL() time.Duration { return valueOr(o.ttl, 10*time.Second) }

func (o *options) consistency() v1.Consistency {
	if o.stale {
		return v1.Consistency_CONSISTENCY_STALE
	}
	return v1.Consistency_CONSISTENCY_LINEARIZABLE
}

func valueOr[T any](p *T, fallback T) T {
	if p == nil {
		return fallback
	}
	return *p
}
