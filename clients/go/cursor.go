package evenkeel

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	v1 "evenkeel/v1"
)

// A Cursor says where a watch continues. It can be stored, and is the same text in every client and in the HTTP API.
type Cursor string

// positions is a parsed cursor.
type positions struct {
	cluster string
	reached map[uint32]uint64
	// inside counts the changes that were seen of the batch after a partition's position.
	inside map[uint32]uint64
}

func newPositions(cluster string) *positions {
	return &positions{cluster, map[uint32]uint64{}, map[uint32]uint64{}}
}

var cursorSyntax = regexp.MustCompile(`^(?:([[:xdigit:]]{8}(?:-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12})@)?([^~]+)(?:~(.+))?$`)

func (c Cursor) parse() (*positions, error) {
	if parts := cursorSyntax.FindStringSubmatch(strings.TrimSpace(string(c))); parts != nil {
		p := newPositions(strings.ToLower(parts[1]))
		if parsePairs(parts[2], p.reached) && (parts[3] == "" || parsePairs(parts[3], p.inside)) {
			return p, nil
		}
	}
	return nil, invalidf("BAD_AFTER", "%q is not a cursor: pass one that a watch or a page has returned", string(c))
}

func parsePairs(text string, into map[uint32]uint64) bool {
	for pair := range strings.SplitSeq(text, ",") {
		left, right, _ := strings.Cut(pair, ":")
		partition, badPartition := strconv.ParseUint(left, 10, 32)
		number, badNumber := strconv.ParseUint(right, 10, 64)
		if _, repeated := into[uint32(partition)]; repeated || badPartition != nil || badNumber != nil {
			return false
		}
		into[uint32(partition)] = number
	}
	return true
}

func formatPairs(numbers map[uint32]uint64) string {
	var pairs []string
	for _, partition := range slices.Sorted(maps.Keys(numbers)) {
		pairs = append(pairs, fmt.Sprintf("%d:%d", partition, numbers[partition]))
	}
	return strings.Join(pairs, ",")
}

func (p *positions) cursor() Cursor {
	text := formatPairs(p.reached)
	if text != "" && p.cluster != "" {
		text = p.cluster + "@" + text
	}
	if len(p.inside) > 0 {
		text += "~" + formatPairs(p.inside)
	}
	return Cursor(text)
}

func (p *positions) reach(partition uint32, position uint64) {
	if old, ok := p.reached[partition]; !ok || old != position {
		p.reached[partition] = position
		delete(p.inside, partition)
	}
}

func (p *positions) messages() (after []*v1.PartitionPosition) {
	for partition, position := range p.reached {
		after = append(after, &v1.PartitionPosition{PartitionId: partition, Position: position})
	}
	return after
}
