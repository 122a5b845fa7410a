package evenkeel.tests;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;

import com.google.protobuf.StringValue;
import evenkeel.client.Bytes;
import evenkeel.client.Client;
import java.io.BufferedOutputStream;
import java.io.File;
import java.io.IOException;
import java.lang.reflect.Executable;
import java.lang.reflect.Modifier;
import java.net.URISyntaxException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.jar.JarEntry;
import java.util.jar.JarFile;
import java.util.jar.JarOutputStream;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import java.util.zip.Deflater;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** What applications see of the jar. */
class JarTest {
  @Test
  void theApiHasNoForeignTypeAndNoRecord() throws Exception {
    try (var jar = new JarFile(jarOf(Client.class))) {
      List<String> classes =
          jar.stream().map(JarEntry::getName).filter(name -> name.endsWith(".class")).toList();
      assertEquals(
          List.of(),
          classes.stream().filter(name -> !name.matches("evenkeel/(client|shaded)/.*")).toList());
      for (String file :
          classes.stream().filter(name -> name.startsWith("evenkeel/client/")).toList()) {
        Class<?> type = Class.forName(file.replace(".class", "").replace('/', '.'));
        if (Modifier.isPublic(type.getModifiers())) {
          assertNotEquals("Record", type.getSimpleName());
          Stream.of(
                  type.getMethods(),
                  type.getConstructors(),
                  type.getFields(),
                  type.getGenericInterfaces())
              .flatMap(Stream::of)
              .map(
                  member ->
                      member instanceof Executable call
                          ? call.toGenericString()
                          : member.toString())
              .forEach(signature -> assertFalse(signature.contains("shaded"), signature));
        }
      }
    }
  }

  @Test
  void itWorksBesideAnOlderProtobuf() throws Exception {
    assertEquals("protobuf-java-3.19.6.jar", jarOf(StringValue.class).getName());
    try (Client client = Cluster.shared().client().build()) {
      client.put(Bytes.of("protobuf"), Bytes.of(StringValue.of("tea").toByteArray()));
      assertEquals(
          "tea",
          StringValue.parseFrom(client.get("protobuf").orElseThrow().value().toByteArray())
              .getValue());
    }
  }

  /** The jar has nothing but classes, as after the worst merge of service files. */
  @Test
  void theManualsCodeRunsFromAFatJar(@TempDir Path folder) throws Exception {
    List<String> blocks =
        Pattern.compile("```java\n(.*?)```", Pattern.DOTALL)
            .matcher(Files.readString(Path.of(System.getProperty("manual"))))
            .results()
            .map(block -> block.group(1))
            .toList();
    String program =
        blocks
            .get(0)
            .replace(".build()", ".timeout(Duration.ofMinutes(2)).build()")
            .replace(
                "// The examples below go here.", String.join("", blocks.subList(1, blocks.size())));
    Path source = Files.writeString(folder.resolve("Hits.java"), program);
    assertEquals(
        0,
        ToolProvider.getSystemJavaCompiler()
            .run(null, null, null, "-cp", jarOf(Client.class).getPath(), source.toString()));

    Path fat = folder.resolve("fat.jar");
    try (var out = new JarOutputStream(new BufferedOutputStream(Files.newOutputStream(fat)));
        Stream<Path> own = Files.list(folder)) {
      out.setLevel(Deflater.NO_COMPRESSION);
      for (Path file : own.filter(file -> file.toString().endsWith(".class")).toList()) {
        out.putNextEntry(new JarEntry(file.getFileName().toString()));
        Files.copy(file, out);
      }
      copyClasses(jarOf(Client.class), out);
      copyClasses(jarOf(StringValue.class), out);
    }
    try (Cluster cluster = Cluster.start(1, 3, false);
        Client client = cluster.client().build()) {
      String java = ProcessHandle.current().info().command().orElseThrow();
      cluster.run(
          java,
          "-ea",
          "-XX:TieredStopAtLevel=1",
          "-XX:+UseSerialGC",
          "-cp",
          fat.toString(),
          "Hits");
      assertEquals(Bytes.of("done"), client.get("nightly/result").orElseThrow().value());
    }
  }

  private static void copyClasses(File from, JarOutputStream to) throws IOException {
    try (var jar = new JarFile(from)) {
      for (JarEntry entry :
          jar.stream().filter(entry -> entry.getName().endsWith(".class")).toList()) {
        to.putNextEntry(new JarEntry(entry.getName()));
        jar.getInputStream(entry).transferTo(to);
      }
    }
  }

  private static File jarOf(Class<?> type) throws URISyntaxException {
    return new File(type.getProtectionDomain().getCodeSource().getLocation().toURI());
  }
}
