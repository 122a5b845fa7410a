//go:build !linux

package evenkeel

func now() instant { return instant(uptime()) }
