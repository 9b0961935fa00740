<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Landfall</short>
  <description>The agents of both sites: control, and the data of replicas.</description>
  <port protocol="udp" port="7443-7444"/>
</service>
