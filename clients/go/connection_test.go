package evenkeel_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"evenkeel"
	evenkeelv1 "evenkeel/v1"
)

func clusterFile(name string) string { return filepath.Join(os.Getenv("CLUSTER_FOLDER"), name) }

func TestANameIsResolvedAgain(t *testing.T) {
	t.Parallel()
	old := newProxy(t, "127.0.0.2:0")
	_, port, _ := net.SplitHostPort(old.Addr().String())
	moved := newProxy(t, "127.0.0.3:"+port)
	lastOctet.Store(2)
	files := evenkeel.TLS{CAFile: clusterFile("ca.crt"), ServerName: "127.0.0.1"}
	client, ctx := connect(t, evenkeel.WithGateways("gateway.test:"+port), evenkeel.WithTLS(files))
	ok(t, errOf(client.Put(ctx, t.Name(), nil)))
	// The old address does not even refuse.
	lastOctet.Store(3)
	old.freeze()
	ok(t, errOf(client.Put(ctx, t.Name(), nil)))
	if moved.accepted.Load() == 0 {
		t.Error("the new address was not used")
	}
}

type onLog func(line string)

func (f onLog) Write(line []byte) (int, error) {
	f(string(line))
	return len(line), nil
}

func TestAnObserverLogsWhyTLSFails(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	log := slog.New(slog.NewTextHandler(onLog(func(line string) {
		if strings.Contains(line, "certificate") {
			cancel()
		}
	}), nil))
	files := evenkeel.TLS{CAFile: clusterFile("ca.crt"), ServerName: "other.test"}
	client, _ := connect(t, evenkeel.WithTLS(files), evenkeel.WithLogger(log))
	for range client.Observe(ctx, t.Name()) {
	}
	is(t, ctx.Err(), context.Canceled)
}

func TestStreamsLeaveASilentConnection(t *testing.T) {
	t.Parallel()
	direct, _ := connect(t)
	proxy := newProxy(t, "127.0.0.1:0")
	client, ctx := connect(t, proxy.option())
	join := func() { ok(t, errOf(direct.Join(ctx, t.Name(), 1, evenkeel.Callbacks{Load: loadNothing}, longTTL))) }
	join()
	frozen := false
	for pool, err := range client.WatchPool(ctx, t.Name()) {
		if ok(t, err); len(pool.Members) == 2 {
			break
		}
		if !frozen {
			frozen = true
			proxy.frozenBelow.Store(proxy.accepted.Load())
			join()
		}
	}
}

func TestWritesOnASharedStreamApplyOnce(t *testing.T) {
	t.Parallel()
	proxy := newProxy(t, "127.0.0.1:0")
	client, ctx := connect(t, proxy.option())
	var (
		callers sync.WaitGroup
		stop    atomic.Bool
	)
	defer callers.Wait()
	defer stop.Store(true)
	for caller := range 24 {
		callers.Go(func() {
			key := fmt.Sprint(t.Name(), "/", caller)
			for version := uint64(1); !stop.Load(); version++ {
				written, err := client.Put(ctx, key, []byte("v"))
				if err != nil || written.Version != version || written.Revision.Position != written.Position {
					t.Errorf("write %d of %s: %+v, %v", version, key, written, err)
					return
				}
				if _, err := client.Delete(ctx, key, evenkeel.IfVersion(version+1)); !errors.Is(err, evenkeel.ErrPreconditionFailed) {
					t.Errorf("a wrong condition on %s: %v", key, err)
					return
				}
			}
		})
	}
	streaming := func() bool { return evenkeel.StreamedRequests(client) > 200 }
	until(t, "a stream", streaming)
	proxy.disconnect()
	until(t, "its end", func() bool { return !streaming() })
	until(t, "another stream", streaming)
	proxy.frozenBelow.Store(proxy.accepted.Load())
	until(t, "another connection", func() bool { return proxy.accepted.Load() > proxy.frozenBelow.Load() })
}

func TestAnUnansweredStreamedWriteIsUnknown(t *testing.T) {
	t.Parallel()
	proxy := newProxy(t, "127.0.0.1:0")
	client, ctx := connect(t, proxy.option())
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var callers sync.WaitGroup
	errs, versions := make([]error, 16), make([]uint64, 16)
	for caller := range errs {
		callers.Go(func() {
			for errs[caller] == nil {
				var written evenkeel.Result
				written, errs[caller] = client.Put(ctx, fmt.Sprint(t.Name(), "/", caller), nil)
				versions[caller] = max(versions[caller], written.Version)
			}
		})
	}
	until(t, "a stream", func() bool { return evenkeel.StreamedRequests(client) > 100 })
	proxy.freeze()
	until(t, "another connection", func() bool { return proxy.accepted.Load() > 1 })
	cancel()
	callers.Wait()
	direct, ctx := connect(t)
	for caller, err := range errs {
		is(t, err, context.Canceled)
		record, _ := direct.Get(ctx, fmt.Sprint(t.Name(), "/", caller))
		if errors.Is(err, evenkeel.ErrRefused) || record.Version != versions[caller] && !errors.Is(err, evenkeel.ErrOutcomeUnknown) {
			t.Errorf("version %d after %d writes and %v", record.Version, versions[caller], err)
		}
	}
	is(t, errors.Join(errs...), evenkeel.ErrOutcomeUnknown)
}

// issue writes a certificate of the cluster's CA, and its key in the format of a PEM label.
func issue(t *testing.T, files evenkeel.TLS, role, label string) {
	ca, err := tls.LoadX509KeyPair(clusterFile("ca.crt"), clusterFile("ca.key"))
	ok(t, err)
	var (
		key     crypto.Signer
		encoded []byte
	)
	if label == "RSA PRIVATE KEY" {
		private, err := rsa.GenerateKey(rand.Reader, 2048)
		ok(t, err)
		key, encoded = private, x509.MarshalPKCS1PrivateKey(private)
	} else {
		private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		ok(t, err)
		key = private
		if encoded, err = x509.MarshalPKCS8PrivateKey(private); label == "EC PRIVATE KEY" {
			encoded, err = x509.MarshalECPrivateKey(private)
		}
		ok(t, err)
	}
	certificate, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		Subject:     pkix.Name{CommonName: "test"},
		URIs:        []*url.URL{{Scheme: "urn", Opaque: "evenkeel:role:" + role}},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		NotBefore:   time.Now().Add(-time.Hour),
		NotAfter:    time.Now().Add(time.Hour),
	}, ca.Leaf, key.Public(), ca.PrivateKey)
	ok(t, err)
	ok(t, os.WriteFile(files.CertFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}), 0o600))
	ok(t, os.WriteFile(files.KeyFile, pem.EncodeToMemory(&pem.Block{Type: label, Bytes: encoded}), 0o600))
}

func TestCertificatesHaveAnyKeyAndReload(t *testing.T) {
	t.Setenv("EVENKEEL_TOKEN_FILE", "")
	folder := t.TempDir()
	files := evenkeel.TLS{CAFile: clusterFile("ca.crt"), CertFile: folder + "/crt", KeyFile: folder + "/key"}
	for _, label := range []string{"PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"} {
		issue(t, files, "write", label)
		client, ctx := connect(t, evenkeel.WithTLS(files))
		ok(t, errOf(client.Put(ctx, t.Name(), nil)))
	}

	issue(t, files, "read", "PRIVATE KEY")
	client, ctx := connect(t, evenkeel.WithTLS(files))
	is(t, errOf(client.Put(ctx, t.Name(), nil)), evenkeel.ErrPermissionDenied)
	issue(t, files, "write", "PRIVATE KEY")
	until(t, "the new certificate", func() bool { return errOf(client.Put(ctx, t.Name(), nil)) == nil })

	issue(t, files, "write", "ENCRYPTED PRIVATE KEY")
	if _, err := evenkeel.New(evenkeel.WithTLS(files)); !errors.Is(err, evenkeel.ErrInvalidArgument) || !strings.Contains(err.Error(), "openssl pkey") {
		t.Errorf("an encrypted key: %v", err)
	}
}

func TestAnUntrustedGatewayIsNamedAsTheCause(t *testing.T) {
	t.Parallel()
	files := evenkeel.TLS{CAFile: clusterFile("ca.crt"), ServerName: "other.test"}
	client, _ := connect(t, evenkeel.WithTLS(files), evenkeel.WithTimeout(time.Second))
	until(t, "the cause", func() bool {
		_, err := client.Put(context.Background(), t.Name(), nil)
		is(t, err, evenkeel.ErrUnavailable)
		return strings.Contains(err.Error(), "x509")
	})
}

// dial returns a connection for the stubs, and a context with the operator's token.
func dial(t *testing.T, ctx context.Context) (*grpc.ClientConn, context.Context) {
	security, err := credentials.NewClientTLSFromFile(clusterFile("ca.crt"), "")
	ok(t, err)
	conn, err := grpc.NewClient(os.Getenv("EVENKEEL_GATEWAY"),
		grpc.WithTransportCredentials(security), grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
	ok(t, err)
	t.Cleanup(func() { conn.Close() })
	token, err := os.ReadFile(clusterFile("operator.token"))
	ok(t, err)
	return conn, metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+strings.TrimSpace(string(token)))
}

func TestTheStubsWorkBesideTheClient(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t)
	conn, ctx := dial(t, ctx)
	until(t, "a put", func() bool {
		return errOf(evenkeelv1.NewRecordsClient(conn).Put(ctx, &evenkeelv1.PutRequest{Key: []byte(t.Name())})) == nil
	})
	ok(t, errOf(client.Get(ctx, t.Name())))
}
