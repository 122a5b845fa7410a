package evenkeel

import (
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestABlockedLogHandlerHoldsUpNoCredentials(t *testing.T) {
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte("secret"), 0o600); err != nil {
		t.Fatal(err)
	}
	logged, blocked := io.Pipe()
	defer logged.Close()
	c, err := newCredentials(&config{tokenFile: file, log: slog.New(slog.NewTextHandler(blocked, nil))})
	if err != nil || os.Remove(file) != nil {
		t.Fatal("cannot read or remove the token", err)
	}
	for range 2 * messagesInFlightMax {
		if c.isRotating(c.current()) {
			t.Fatal("a missing file has replaced the token")
		}
	}
	line := make([]byte, 1000)
	if n, _ := logged.Read(line); !strings.Contains(string(line[:n]), "cannot read the token") {
		t.Fatalf("logged %q", line[:n])
	}
}
