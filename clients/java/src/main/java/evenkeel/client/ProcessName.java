package evenkeel.client;

import java.io.IOException;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.nio.file.Files;
import java.nio.file.Path;

/**
 * The default name of a member or a holder. Finding it may block, so it is not first used on the
 * loop.
 */
final class ProcessName {
  static final String VALUE = host() + "-" + ProcessHandle.current().pid();

  private ProcessName() {}

  private static String host() {
    try {
      return Files.readString(Path.of("/proc/sys/kernel/hostname")).strip();
    } catch (IOException notLinux) {
      try {
        return InetAddress.getLocalHost().getHostName();
      } catch (UnknownHostException e) {
        return "java";
      }
    }
  }
}
