//go:build linux || darwin

package evenkeel

import "golang.org/x/sys/unix"

// now includes the time for which the machine was suspended, as a lease needs. Go's monotonic clock does not.
func now() instant {
	var t unix.Timespec
	if err := unix.ClockGettime(leaseClock, &t); err != nil {
		panic("evenkeel: cannot read the clock: " + err.Error())
	}
	return instant(t.Nano())
}
