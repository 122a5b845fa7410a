//go:build !linux

package evenkeel

import "time"

var started = time.Now()

func now() instant { return instant(time.Since(started)) + 1 }
