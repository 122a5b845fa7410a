package evenkeel

import (
	"cmp"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

// An Option configures a [Client]. What no option sets comes from the variables that the CLI reads.
type Option func(*config)

type config struct {
	gateways, apis          []string
	tls                     *TLS
	token                   *string
	tokenFile               string
	fence                   *Fence
	timeout, attemptTimeout time.Duration
	log                     *slog.Logger
	// apiErr concerns only programs that use the HTTP API.
	apiErr error
}

// TLS names PEM files, which are read again when they change.
type TLS struct {
	// CAFile has the authorities to trust. If it is empty, the system's are trusted.
	CAFile string
	// CertFile and KeyFile identify the client. The key may be PKCS #1, PKCS #8 or SEC 1.
	CertFile, KeyFile string
	// ServerName is the name in the gateways' certificates, if that is not their host.
	ServerName string
}

// WithGateways names the gateways as HOST[:PORT] or URLs. The default is EVENKEEL_GATEWAY, or else this machine.
func WithGateways(addresses ...string) Option {
	return func(c *config) { c.gateways = append([]string{}, addresses...) }
}

// WithAPI names the HTTP API, which [Client.Rebalance] uses. The default is port 8080 of each gateway's host, or
// EVENKEEL_API if [WithGateways] is not given.
func WithAPI(urls ...string) Option { return func(c *config) { c.apis = slices.Clone(urls) } }

// WithTLS turns TLS on. The defaults are EVENKEEL_CA, EVENKEEL_CERT, EVENKEEL_CERT_KEY and
// EVENKEEL_CLI_TLS_SERVER_NAME.
func WithTLS(files TLS) Option { return func(c *config) { c.tls = &files } }

// WithToken sets a bearer token that never changes.
func WithToken(token string) Option { return func(c *config) { c.token = &token } }

// WithTokenFile names a file with a bearer token, which may be replaced at any time. The default is
// EVENKEEL_TOKEN_FILE.
func WithTokenFile(path string) Option { return func(c *config) { c.tokenFile = path } }

// WithFence fences all writes; the zero Fence fences none. The default is EVENKEEL_FENCE, which `evenkeel lock` sets
// for its command.
func WithFence(fence Fence) Option { return func(c *config) { c.fence = &fence } }

// WithTimeout limits the calls whose context has no deadline, and [Client.Close]. The default is 15 s.
func WithTimeout(d time.Duration) Option { return func(c *config) { c.timeout = d } }

// WithAttemptTimeout bounds how long a gateway may be silent before a call tries the next one. The default is 2 s.
// A gateway shows that it is working on a get or a write, so those wait for it until their deadline.
func WithAttemptTimeout(d time.Duration) Option { return func(c *config) { c.attemptTimeout = d } }

// WithLogger sets where background work reports what it retries. The default is [slog.Default].
func WithLogger(log *slog.Logger) Option { return func(c *config) { c.log = log } }

func newConfig(opts []Option) (*config, error) {
	c := &config{timeout: 15 * time.Second, attemptTimeout: 2 * time.Second}
	for _, opt := range opts {
		opt(c)
	}
	if err := c.inherit(); err != nil {
		return nil, err
	}
	switch {
	case len(c.gateways) == 0:
		return nil, invalidf("", "no gateway: name at least one, as HOST:PORT")
	case c.timeout <= 0 || c.attemptTimeout <= 0:
		return nil, invalidf("", "timeout %v, attempt timeout %v: both must be positive", c.timeout, c.attemptTimeout)
	case c.token != nil && c.tokenFile != "":
		return nil, invalidf("", "give a token or a token file, not both")
	case c.tls != nil && (c.tls.CertFile == "") != (c.tls.KeyFile == ""):
		return nil, invalidf("", "a certificate and its key go together: give both files or neither")
	}
	if err := checkText("BAD_FENCE", c.fence.Pool); err != nil {
		return nil, err
	}
	return c, c.normalizeAddresses()
}

// inherit fills in what no option has set.
func (c *config) inherit() error {
	c.log = cmp.Or(c.log, slog.Default())
	if c.gateways == nil {
		c.gateways = strings.Split(cmp.Or(os.Getenv("EVENKEEL_GATEWAY"), "127.0.0.1"), ",")
		if api := os.Getenv("EVENKEEL_API"); api != "" && len(c.apis) == 0 {
			c.apis = strings.Split(api, ",")
		}
	}
	files := TLS{
		CAFile:     os.Getenv("EVENKEEL_CA"),
		CertFile:   os.Getenv("EVENKEEL_CERT"),
		KeyFile:    os.Getenv("EVENKEEL_CERT_KEY"),
		ServerName: os.Getenv("EVENKEEL_CLI_TLS_SERVER_NAME"),
	}
	if c.tls == nil && files != (TLS{}) {
		c.tls = &files
	}
	if c.token == nil && c.tokenFile == "" {
		c.tokenFile = os.Getenv("EVENKEEL_TOKEN_FILE")
	}
	if c.fence == nil {
		c.fence = new(Fence)
		if text := os.Getenv("EVENKEEL_FENCE"); text != "" {
			var err error
			if *c.fence, err = ParseFence(text); err != nil {
				return invalidf("BAD_FENCE", "EVENKEEL_FENCE is %q: write POOL/SHARD/TOKEN, or unset it", text)
			}
		}
	}
	return nil
}

func (c *config) scheme() string {
	if c.tls != nil {
		return "https"
	}
	return "http"
}

// normalizeAddresses turns all addresses into HOST:PORT.
func (c *config) normalizeAddresses() error {
	var beside []string
	for i, address := range c.gateways {
		host, port, err := c.splitAddress(address)
		if err != nil {
			return invalidf("", "gateway %q: %v", address, err)
		}
		c.gateways[i] = net.JoinHostPort(host, cmp.Or(port, "26500"))
		beside = append(beside, net.JoinHostPort(host, "8080"))
	}
	for i, address := range c.apis {
		host, port, err := c.splitAddress(address)
		if err != nil {
			c.apiErr = invalidf("", "API %q: %v", address, err)
		}
		// As in any URL.
		c.apis[i] = net.JoinHostPort(host, cmp.Or(port, map[string]string{"http": "80", "https": "443"}[c.scheme()]))
	}
	if len(c.apis) == 0 {
		c.apis = beside
	}
	return nil
}

func (c *config) splitAddress(address string) (host, port string, err error) {
	address = strings.TrimSuffix(strings.TrimSpace(address), "/")
	if !strings.Contains(address, "://") {
		address = c.scheme() + "://" + address
	}
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" || u.User != nil || u.Path+u.RawQuery+u.Fragment != "" ||
		strings.Count(u.Host, ":") > 1 && u.Host[0] != '[' || strings.ContainsAny(u.Host, ",;") {
		return "", "", errors.New("write one HOST:PORT, with an IPv6 address in brackets")
	}
	host, port = u.Hostname(), u.Port()
	if number, err := strconv.ParseUint(cmp.Or(port, "1"), 10, 16); err != nil || number == 0 {
		return "", "", errors.New("the port must be from 1 to 65535")
	}
	if u.Scheme != c.scheme() {
		return "", "", errors.New("write https:// only with WithTLS or EVENKEEL_CA, and http:// only without")
	}
	ip, _ := netip.ParseAddr(host)
	if c.tls == nil && (c.token != nil || c.tokenFile != "") && host != "localhost" && !ip.IsLoopback() {
		return "", "", errors.New("the token would travel there unencrypted; give WithTLS or EVENKEEL_CA")
	}
	return host, port, nil
}
