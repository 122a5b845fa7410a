package evenkeel

import "log/slog"

// Further messages are dropped while a handler is busy with so many.
const messagesInFlightMax = 64

// A logger never waits for its handler. That is the application's code, which may block or call the client, and must
// delay no renewal.
type logger struct {
	log *slog.Logger
	// inFlight is a semaphore.
	inFlight chan struct{}
}

func newLogger(log *slog.Logger) logger { return logger{log, make(chan struct{}, messagesInFlightMax)} }

func (l logger) Warn(message string, args ...any)  { l.emit(func() { l.log.Warn(message, args...) }) }
func (l logger) Error(message string, args ...any) { l.emit(func() { l.log.Error(message, args...) }) }

func (l logger) emit(write func()) {
	select {
	case l.inFlight <- struct{}{}:
		go func() {
			write()
			<-l.inFlight
		}()
	default:
	}
}
