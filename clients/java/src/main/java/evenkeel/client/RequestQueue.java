package evenkeel.client;

import java.util.LinkedHashSet;
import java.util.List;
import java.util.SequencedSet;
import java.util.function.Predicate;
import java.util.stream.Stream;

/** The requests that no stream has, oldest first. Any of them can leave in constant time. */
final class RequestQueue {
  private final SequencedSet<Request> requests = new LinkedHashSet<>();
  private long bytes;

  boolean isEmpty() {
    return requests.isEmpty();
  }

  int size() {
    return requests.size();
  }

  long bytes() {
    return bytes;
  }

  void addLast(Request request) {
    requests.addLast(request);
    bytes += request.bytes;
  }

  void addFirst(Request request) {
    requests.addFirst(request);
    bytes += request.bytes;
  }

  Request removeFirst() {
    Request request = requests.removeFirst();
    bytes -= request.bytes;
    return request;
  }

  /** Returns false if the request is not here. */
  boolean remove(Request request) {
    boolean wasQueued = requests.remove(request);
    if (wasQueued) {
      bytes -= request.bytes;
    }
    return wasQueued;
  }

  Stream<Request> stream() {
    return requests.stream();
  }

  /** Removes the requests that the failure concerns, and returns them. */
  List<Request> fail(Failure failure, Predicate<Request> isConcerned) {
    List<Request> failed = requests.stream().filter(isConcerned).toList();
    for (Request request : failed) {
      remove(request);
      request.failure = failure;
    }
    return failed;
  }
}
