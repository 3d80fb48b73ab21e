<Configuration>
  <Appenders>
    <Console name="errors" target="SYSTEM_ERR">
      <PatternLayout pattern="%d{HH:mm:ss.SSS} [%t] %p %c{1} - %m%n"/>
    </Console>
  </Appenders>
  <Loggers>
    <Root level="info">
      <AppenderRef ref="errors"/>
    </Root>
  </Loggers>
</Configuration>
