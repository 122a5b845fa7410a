package evenkeel_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestDependenciesCanBeVerifiedAsTheReadmeSays(t *testing.T) {
	t.Parallel()
	readme, err := os.ReadFile("README.md")
	ok(t, err)
	_, section, _ := strings.Cut(string(readme), "## Verifying dependencies")
	_, block, _ := strings.Cut(section, "```sh\n")
	steps, _, _ := strings.Cut(block, "```")

	folder := t.TempDir()
	ok(t, os.CopyFS(filepath.Join(folder, "evenkeel"), os.DirFS(".")))
	command := exec.Command("sh", "-ec", `mkdir app; cd app; go mod init app
		go mod edit -require=evenkeel@v0.0.0 -replace=evenkeel=../evenkeel
		`+steps)
	command.Dir = folder
	if output, err := command.CombinedOutput(); err != nil || !strings.Contains(string(output), "all modules verified") {
		t.Fatalf("%v: %s", err, output)
	}
}
