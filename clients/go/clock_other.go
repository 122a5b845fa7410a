//go:build !linux && !darwin

package evenkeel

func now() instant { return instant(uptime()) }
